// The widths of the codes, from a sample of blocks that the nodes have summed; no communication.
//
// Widths that are too small only get blocks rejected. All nodes must find the same ones, so the
// formulas use only correctly rounded operations.
#pragma once

#include <algorithm>
#include <cmath>
#include <vector>

#include "kernels/tolerance/tolerance.hpp"

namespace paropt::tolerance {

// Zeros if the exact all-reduce is the better choice.
struct Widths {
  int reduce = 0;  // of the partial sums; terms that cancel need more
  int gather = 0;  // of the results
};

// The size of the sample among so many blocks: below 1% of them from a megabyte on.
inline std::size_t sample_size(std::size_t blocks) {
  const std::size_t few = std::clamp<std::size_t>(blocks / 32, 4, 8);
  return std::min(blocks, std::clamp<std::size_t>(blocks / 256, few, 64));
}

// One block of each stratum, at an irregular place, so that no period of the array is hit.
inline std::size_t sampled_block(std::size_t index, std::size_t blocks) {
  const std::size_t size = sample_size(blocks);
  const std::uint64_t golden_fraction = static_cast<std::uint32_t>((index + 1) * 2654435761u);
  return index * blocks / size + (golden_fraction * (blocks / size) >> 32);
}

template <class T>
struct Magnitudes {
  T peak;
  // The peak over the 16th smallest nonzero magnitude, in whole powers of two; 1 if there is none.
  T spread;
};

template <class T>
Magnitudes<T> magnitudes_of(const T* block, bool with_zeros = false) {
  constexpr int kFraction = std::numeric_limits<T>::digits - 1;
  constexpr KeyOf<T> kMaxGap = 48;
  KeyOf<T> peak = 0;
  for (std::size_t i = 0; i < kBlock; ++i) peak = std::max(peak, key_of(block[i]));
  int histogram[kMaxGap + 1] = {};
  for (std::size_t i = 0; i < kBlock; ++i) {
    const KeyOf<T> key = key_of(block[i]);
    histogram[std::min(kMaxGap, (peak >> kFraction) - (key >> kFraction))] +=
        key != 0 || with_zeros;
  }
  int gap = kMaxGap;
  for (int small = histogram[gap]; small < kManySmall && gap > 0;) small += histogram[--gap];
  return {load<T>(reinterpret_cast<const std::uint8_t*>(&peak)), static_cast<T>(1ull << gap)};
}

// A block of the sample. Summing these over the nodes is the only collective that is needed.
template <class T>
struct Sampled {
  T numbers[kBlock];
  Magnitudes<T> of_node;
};

// The largest error of one rounding, over the block's peak.
inline double unit_error(int width) { return 1.0 / ((1ull << (width - 1)) - 1); }

// What a block demands of the widths.
struct Demand {
  double partial_peaks;  // the sum of those of all partial sums, over the result's
  double partial_spread;
  double spread;
  double floor = 0;  // the error, over the result's peak, that the smallest steps leave

  // The largest unit_error() of the partial sums with which it passes; not positive if none does.
  double allows(double gather_error, double rtol) const {
    // A step is up to twice the error, and other blocks may have twice the spread.
    constexpr double kResolution = 1.0 / (4 * kFewSteps);
    gather_error += floor;
    if (!(gather_error * spread <= kResolution && partial_peaks < HUGE_VAL)) return 0;
    const double by_bound = (rtol - gather_error) / ((1 + rtol) * partial_peaks);
    return std::min(by_bound, kResolution / partial_spread);
  }
};

template <class T>
Demand demand_of(const Sampled<T>& sum, int nodes) {
  // A partial sum's peak is at most the sum of its nodes' peaks, and also at most the result's plus
  // those of the other nodes. So it is at most the mean of the two, in any order of the nodes.
  const auto partial_peaks = [&](double cancellation) {
    return (nodes - 1) * (cancellation + 1) / 2;
  };
  if (sum.of_node.peak == 0) {  // zeros say nothing of the other blocks, so assume noise
    constexpr double kOfNoise = 32;
    return {partial_peaks(std::sqrt(nodes)), kOfNoise, kOfNoise};
  }
  const Magnitudes<T> result = magnitudes_of(sum.numbers);
  if (may_overflow<T>(result.peak)) return {HUGE_VAL, 1, 1};
  Demand demand{partial_peaks(static_cast<double>(sum.of_node.peak) / result.peak),
                std::max(result.spread, sum.of_node.spread / nodes), result.spread,
                std::ldexp(nodes, kMinExponent<T>) / result.peak};
  // It may be cheaper to let the partial sums be coarse, and to pass the owner's stricter count.
  if (demand.partial_spread > 2 * demand.partial_peaks * demand.spread) {
    const double if_coarse = demand.partial_peaks * magnitudes_of(sum.numbers, true).spread;
    demand.partial_spread = std::min(demand.partial_spread, if_coarse);
  }
  return demand;
}

// The widths that send least, rejected blocks included, if they save a quarter of the bytes.
template <class T>
Widths widths_for(const Sampled<T>* sample, std::size_t size, int nodes, double rtol) {
  constexpr double kDenseBits = 8 * sizeof(T);
  constexpr double kHeaderBits = 8.0 * sizeof(Header) / kBlock;
  std::vector<Demand> demands(size);
  for (std::size_t i = 0; i < size; ++i) demands[i] = demand_of(sample[i], nodes);
  std::vector<double> allowed(size);
  Widths best;
  double fewest = 0.75 * kDenseBits;
  int least = kMinWidth;
  while (least <= kMaxWidth && unit_error(least) >= rtol) ++least;
  for (int gather = least; gather <= kMaxWidth && least + gather < 2 * fewest; ++gather) {
    for (std::size_t i = 0; i < size; ++i) allowed[i] = demands[i].allows(unit_error(gather), rtol);
    for (int reduce = least; reduce <= kMaxWidth && reduce + gather < 2 * fewest; ++reduce) {
      const auto fails = [error = unit_error(reduce)](double most) { return error > most; };
      const double rejected = std::count_if(allowed.begin(), allowed.end(), fails);
      const double bits = (reduce + gather) / 2.0 + kHeaderBits + kDenseBits * rejected / size;
      if (bits > fewest) continue;
      fewest = bits;
      best = {reduce, gather};
    }
  }
  return best;
}

}  // namespace paropt::tolerance
