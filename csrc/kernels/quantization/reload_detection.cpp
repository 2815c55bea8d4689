#include "reload_detection.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <vector>

#include "kernels/layout/strided.hpp"

namespace paropt::reload_detection {
namespace {

// The reference explains these.
constexpr double kJumpAbove = 16;
constexpr double kSmallJumpAbove = 32;
constexpr double kMaxSmallJump = 0.15;
constexpr double kMinJump = 0.01;
constexpr double kSteadyBelow = 0.1;
constexpr double kMinOwnJump = 0.05;
constexpr double kNearBelow = 0.25;
constexpr double kNearSteps = 3;
constexpr double kEarlySteps = 8;
constexpr double kGrowingSteps = 16;
constexpr double kGrown = 4;

enum Counter { kSteps, kPause, kHasJumped, kNearness, kWeight, kIsFar };

template <class Double>
struct Record {
  Record(Double* first, std::size_t groups)
      : counters(first),
        usual(first + kCounters),
        source(usual + groups),
        mean(source + groups * kGroup) {}

  Double* counters;
  Double* usual;
  Double* source;
  Double* mean;
};

// In pairs, which keeps the chain of additions short.
template <class Entry>
double energy_of(const Entry& entry) {
  const auto pair = [&](std::size_t i) {
    return entry(i) * entry(i) + entry(i + 1) * entry(i + 1);
  };
  return (pair(0) + pair(2)) + (pair(4) + pair(6));
}

double energy_at(const double* group) {
  return energy_of([&](std::size_t i) { return group[i]; });
}

// How a sample has moved from the mean of a record.
class Moves {
 public:
  Moves(const Record<const double>& old, const double* sample, std::size_t groups, double weight)
      : usual_(old.usual), moves_(groups) {
    const double factor = 1 / weight;
    double largest = 0;
    for (std::size_t g = 0; g < groups; ++g) {
      const double* const last = old.mean + g * kGroup;
      const double* const now = sample + g * kGroup;
      const double energy = energy_at(last);
      const double change = energy_of([&](std::size_t i) { return now[i] * factor - last[i]; });
      moves_[g] = energy > 0 ? change / energy : std::numeric_limits<double>::quiet_NaN();
      known_ += energy > 0;
      largest = std::max(largest, energy > 0 ? usual_[g] : 0);
    }
    least_ = std::min(std::max(kSmallJumpAbove * largest, kMinJump), kMaxSmallJump);
  }

  double operator[](std::size_t g) const { return moves_[g]; }
  bool has_jumped(std::size_t g) const {
    return moves_[g] > std::max(kJumpAbove * usual_[g], least_);
  }

  template <class Test>
  std::size_t count(const Test& test) const {
    std::size_t found = 0;
    for (std::size_t g = 0; g < moves_.size(); ++g) found += test(g);
    return found;
  }

  template <class Test>
  bool holds_for_most(const Test& test) const {
    return 2 * count(test) > known_;
  }

 private:
  const double* usual_;
  std::vector<double> moves_;
  std::size_t known_ = 0;
  double least_;
};

template <class T>
void take_floats(const Step& step, double* sample) {
  const Pieces& pieces = step.vector.pieces;
  const bool is_plain = pieces.is_plain();
  const T* piece = nullptr;  // has the entries from `first` to `end`
  std::size_t first = 0;
  std::size_t end = 0;
  for (std::size_t i = 0; i < step.groups * kGroup; ++i) {
    const std::size_t place = step.places[i];
    if (!is_plain) {
      T value;
      pieces.read(place * sizeof(T), sizeof(T), reinterpret_cast<char*>(&value));
      sample[i] = value;
      continue;
    }
    if (place < first || place >= end) {
      const auto [data, bytes] = pieces.find(place * sizeof(T));
      piece = reinterpret_cast<const T*>(data);
      first = place;
      end = place + bytes / sizeof(T);
    }
    sample[i] = piece[place - first];
  }
}

void take(const Step& step, double* sample) {
  step.vector.item == sizeof(float) ? take_floats<float>(step, sample)
                                    : take_floats<double>(step, sample);
}

// Round a group as an array of that kind does, when the vector is written to it.
void round_to(FloatKind kind, double* group) {
  float narrow[kGroup];
  Strided array(narrow, kind, sizeof(double));
  array.try_add_axis(kGroup, item_bytes(kind));
  array.write(0, array.bytes(), reinterpret_cast<const char*>(group));
  array.read(0, array.bytes(), reinterpret_cast<char*>(group));
}

bool has_grown(const Record<const double>& old, const Record<double>& next, const Moves& moves) {
  const double before = old.counters[kWeight];
  if (old.counters[kSteps] >= kGrowingSteps || before == 0) return false;
  const double ratio = next.counters[kWeight] / before;
  return moves.holds_for_most([&](std::size_t g) {
    return energy_at(next.source + g * kGroup) >
           kGrown * ratio * ratio * energy_at(old.source + g * kGroup);
  });
}

}  // namespace

bool read_source(const Step& step, double weight, bool is_alone) {
  const Record old(step.old, step.groups);
  const Record next(step.next, step.groups);
  const double steps = old.counters[kSteps];
  const double nearness = old.counters[kNearness];
  const bool may_be_near = steps >= 2 && nearness >= 0;
  next.counters[kNearness] = nearness;
  next.counters[kWeight] = weight;
  next.counters[kIsFar] = 0;
  if (weight == 0) {
    std::fill_n(next.source, step.groups * kGroup, 0.0);
    return !is_alone && steps >= 1 && (may_be_near || steps < kGrowingSteps);
  }
  take(step, next.source);
  if (steps == 0) return false;
  const Moves moves(old, next.source, step.groups, weight);
  const bool is_near = moves.holds_for_most([&](std::size_t g) { return moves[g] < kNearBelow; });
  next.counters[kNearness] = is_near ? kNearSteps : nearness > 1 ? nearness - 1 : -1;
  next.counters[kIsFar] = moves.holds_for_most([&](std::size_t g) { return moves.has_jumped(g); });
  const auto is_large = [&](std::size_t g) {
    return moves[g] > kMinOwnJump && moves.has_jumped(g);
  };
  return (may_be_near && moves.count(is_large) > 0) || has_grown(old, next, moves);
}

bool read_mean(const Step& step, const std::uint8_t* kinds) {
  const Record old(step.old, step.groups);
  const Record next(step.next, step.groups);
  take(step, next.mean);
  for (std::size_t g = 0; g < step.groups; ++g) {
    const auto kind = static_cast<FloatKind>(kinds[g] & 3);
    if (item_bytes(kind) < step.vector.item) round_to(kind, next.mean + g * kGroup);
  }
  for (std::size_t i = 0; i < step.groups * kGroup; ++i) {
    if (!std::isfinite(next.mean[i]) || next.mean[i] == 0) next.mean[i] = old.mean[i];
  }
  const double steps = old.counters[kSteps];
  const Moves moves(old, next.mean, step.groups, 1);
  for (std::size_t g = 0; g < step.groups; ++g) {
    next.usual[g] = std::max(moves[g] < 1 ? moves[g] : 1, steps >= 2 ? old.usual[g] / 2 : 0);
  }
  next.counters[kSteps] = steps + 1;
  next.counters[kPause] = std::max(old.counters[kPause] - 1, 0.0);
  next.counters[kHasJumped] = 0;
  if (next.counters[kPause] != 0 || old.counters[kHasJumped] != 0) return false;
  const auto has_jumped = [&](std::size_t g) { return moves.has_jumped(g); };
  if (moves.count(has_jumped) == 0) return false;
  return moves.holds_for_most([&](std::size_t g) { return old.usual[g] < kSteadyBelow; }) ||
         (steps < kEarlySteps && moves.holds_for_most(has_jumped));
}

}  // namespace paropt::reload_detection
