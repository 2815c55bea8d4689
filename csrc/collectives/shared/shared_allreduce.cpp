// The contract and the four methods are in shared_allreduce.hpp.
#include "shared_allreduce.hpp"

#include <algorithm>

#include "base/common.hpp"

namespace paropt {
namespace {

constexpr std::size_t kLine = 64;
// Bytes of a part, if the vector is long enough: both slots of two ranks then stay in the L2 cache.
constexpr std::size_t kMinPart = 32 * 1024;
constexpr std::size_t kMaxPart = 128 * 1024;
// Bytes that a rank reads from all others in one shot, if each has its own core.
constexpr std::size_t kOneShotOwnCore = 8 * 1024;
// The chunked method moves fewer cache lines, but each rank reads the flags of all.
constexpr std::size_t kMaxTwoShot = 32 * 1024;

// One of `parts` of about equal length that are split at cache lines.
Range part_of(std::size_t bytes, int parts, int part) {
  const std::size_t lines = ceil_div(bytes, kLine);
  const auto begin = [&](int any) { return std::min(bytes, lines * any / parts * kLine); };
  return {begin(part), begin(part + 1) - begin(part)};
}

std::size_t one_shot_limit(const SharedGroup& group) {
  const std::size_t others = std::max(1, group.size() - 1);
  if (group.own_core()) return std::max(kLine, kOneShotOwnCore / others);
  return std::min(SharedGroup::kCarried, 3 * SharedGroup::kCarried / others);
}

std::uint64_t asking(const Fold& fold, std::size_t bytes) {
  return fingerprint(with_op(Collective::reduce, fold.op), fold.dtype, bytes / fold.item());
}

}  // namespace

SharedAllreduce::SharedAllreduce(SharedGroup& group)
    : group_(group),
      rank_(group.rank()),
      size_(group.size()),
      one_shot_bytes_(one_shot_limit(group)),
      inputs_(static_cast<std::size_t>(group.size())),
      outputs_(inputs_.size()) {}

// ---- one-shot --------------------------------------------------------------------------------

// Reduce a range of the vectors that the records carry.
void SharedAllreduce::one_shot(const char* in, std::size_t bytes, Range range, char* out,
                               const Fold& fold) {
  for (int other = 0; other < size_; ++other) {
    inputs_[other] = group_.payload(other, bytes) + range.begin;
  }
  inputs_[rank_] = in + range.begin;
  outputs_[0] = out;
  fold(inputs_.data(), size_, outputs_.data(), 1, range.bytes);
}

void SharedAllreduce::one_shot_by_last(std::uint64_t asked, const char* in, char* out,
                                       std::size_t bytes, const Fold& fold) {
  char* const payload = group_.claim(bytes);
  group_.offer(payload, in, bytes);
  const auto reduce = [&] { one_shot(in, bytes, {0, bytes}, payload, fold); };
  group_.publish(asked, {}, std::cref(reduce));  // a copy would be allocated
  group_.compare(asked);
  copy_between(out, group_.payload(group_.last_rank(), bytes), bytes);
}

// ---- two-shot --------------------------------------------------------------------------------

void SharedAllreduce::two_shot(std::uint64_t asked, const char* in, char* out, std::size_t bytes,
                               const Fold& fold) {
  group_.publish(asked, {}, in, bytes);
  group_.compare(asked);
  const Range own = part_of(bytes, size_, rank_);
  if (own.bytes > 0) one_shot(in, bytes, own, out + own.begin, fold);
  group_.publish(asked, {}, out + own.begin, own.bytes);
  group_.compare(asked);
  for (int owner = 0; owner < size_; ++owner) {
    const Range part = part_of(bytes, size_, owner);
    if (owner == rank_ || part.bytes == 0) continue;
    copy_between(out + part.begin, group_.payload(owner, part.bytes), part.bytes);
  }
}

// ---- zero-copy -------------------------------------------------------------------------------

void SharedAllreduce::zero_copy(BufferPlaces places, std::size_t bytes, const Fold& fold) {
  // Each rank reduces two parts, the later one first: it may still be in the writers' caches.
  for (const int number : {size_ + rank_, rank_}) {
    const Range part = part_of(bytes, 2 * size_, number);
    for (int other = 0; other < size_; ++other) {
      inputs_[other] = group_.at(places.in, other) + part.begin;
      // Each rank starts with its own output, so that they do not all write to one place.
      outputs_[other] = group_.at(places.out, (rank_ + other) % size_) + part.begin;
    }
    group_.threads().divide(2 * size_ * part.bytes, [&](ThreadedWork& work) {
      work.fold(fold, inputs_.data(), size_, outputs_.data(), size_, part.bytes);
    });
  }
  group_.synchronize();
}

// ---- chunked ---------------------------------------------------------------------------------

// The rounds of one call. Round i reduces [i * length, (i+1) * length) of the buffer. It is split
// into parts by part_of; part p has the same offset in every slot.
struct SharedAllreduce::Rounds {
  const Pieces &in, &out;
  std::size_t bytes;
  int owners;
  std::size_t length;
  std::uint64_t first;  // value of the flags when round 0 is done

  std::size_t begin(std::size_t index) const { return index * length; }
  std::size_t bytes_of(std::size_t index) const { return std::min(length, bytes - begin(index)); }
  Range part(std::size_t index, int owner) const { return part_of(bytes_of(index), owners, owner); }
  Range in_vector(std::size_t index, Range part) const {
    return {begin(index) + part.begin, part.bytes};
  }
  // What staging or taking a round reads and writes.
  std::size_t touched(std::size_t index) const {
    return 2 * bytes_of(index) / owners * (owners - 1);
  }
};

SharedAllreduce::Rounds SharedAllreduce::rounds_of(const Pieces& in, const Pieces& out) const {
  const std::size_t bytes = in.bytes();
  const std::size_t part = std::clamp(bytes / (4 * size_), kMinPart, kMaxPart);
  const std::size_t most = group_.scratch_bytes() / 2;
  const bool cached = group_.own_core() && !group_.has_long_rounds(bytes);
  const std::size_t length = cached ? std::min(part * size_, most) : most;
  return {in, out, bytes, size_, length / kLine * kLine, group_.calls() + later_rounds_};
}

char* SharedAllreduce::slot(int rank, std::size_t round) const {
  return group_.scratch(rank) + round % 2 * (group_.scratch_bytes() / 2);
}

// The slot is free: take() has copied the results of round index - 2 out of it.
void SharedAllreduce::stage(const Rounds& rounds, std::size_t index) {
  group_.threads().divide(rounds.touched(index), [&](ThreadedWork& work) {
    for (int owner = 0; owner < size_; ++owner) {
      if (owner == rank_) continue;
      const Range part = rounds.part(index, owner);
      work.read(copy_between, rounds.in, rounds.in_vector(index, part),
                slot(rank_, index) + part.begin);
    }
  });
  group_.signal(Flag::staged, rounds.first + index);
}

// No other rank uses this one's part of its own slot, so that is the room for conversions.
void SharedAllreduce::reduce_own(const Rounds& rounds, std::size_t index, const Fold& fold) {
  const Range part = rounds.part(index, rank_), range = rounds.in_vector(index, part);
  char* const room = slot(rank_, index) + part.begin;
  const auto reduce = [&](ThreadedWork& work, const char* in, char* out, Range piece) {
    for (int other = 0; other < size_; ++other) {
      inputs_[other] = outputs_[other] = slot(other, index) + part.begin + piece.begin;
    }
    inputs_[rank_] = in, outputs_[rank_] = out;
    work.fold(fold, inputs_.data(), size_, outputs_.data(), size_, piece.bytes);
  };
  const Pieces converted(room, part.bytes);
  const bool reads = rounds.in.is_plain(), writes = rounds.out.is_plain();
  const Pieces viewed(reads ? room : group_.threads().view(rounds.in, range, room), part.bytes);
  group_.await_all(Flag::staged, rounds.first + index);
  group_.threads().divide(2 * size_ * part.bytes, [&](ThreadedWork& work) {
    for (std::size_t at = 0, bytes; at < part.bytes; at += bytes) {
      const auto in = reads ? rounds.in.find(range.begin + at) : viewed.find(at);
      const auto out = writes ? rounds.out.find(range.begin + at) : converted.find(at);
      bytes = std::min({in.second, out.second, part.bytes - at});
      reduce(work, in.first, out.first, {at, bytes});
    }
  });
  group_.signal(Flag::reduced, rounds.first + index);
  if (!writes) group_.threads().write(rounds.out, range, room);
}

void SharedAllreduce::take(const Rounds& rounds, std::size_t index) {
  group_.threads().divide(rounds.touched(index), [&](ThreadedWork& work) {
    for (int step = 1; step < size_; ++step) {
      const int owner = (rank_ + step) % size_;
      group_.await(Flag::reduced, owner, rounds.first + index);
      const Range part = rounds.part(index, owner);
      work.write(copy_between, rounds.out, rounds.in_vector(index, part),
                 slot(rank_, index) + part.begin);
    }
  });
}

// ---- choice of the method --------------------------------------------------------------------

bool SharedAllreduce::is_short(std::size_t bytes) const {
  return bytes <= one_shot_bytes_ || (group_.has_tree() && bytes <= kMaxTwoShot);
}

void SharedAllreduce::run(const Pieces& in, const Pieces& out, const Fold& fold) {
  const Range whole{0, in.bytes()};
  if (in.is_contiguous() && out.is_contiguous()) {
    return run(in.find(0).first, out.find(0).first, whole.bytes, fold);
  }
  if (!is_short(whole.bytes)) return run_long(in, out, fold, {});
  const Scratch<char> joined(whole.bytes);
  run(group_.threads().view(in, whole, joined), joined, whole.bytes, fold);
  group_.threads().write(out, whole, joined);
}

void SharedAllreduce::run(const char* in, char* out, std::size_t bytes, const Fold& fold) {
  const std::uint64_t asked = asking(fold, bytes);
  if (bytes <= one_shot_bytes_) {
    if (group_.has_tree()) return one_shot_by_last(asked, in, out, bytes, fold);
    group_.publish(asked, BufferPlaces{}, in, bytes);
    group_.compare(asked);
    return one_shot(in, bytes, {0, bytes}, out, fold);
  }
  if (is_short(bytes)) return two_shot(asked, in, out, bytes, fold);
  run_long({in, bytes}, {out, bytes}, fold, group_.places(in, out, bytes));
}

void SharedAllreduce::run_long(const Pieces& in, const Pieces& out, const Fold& fold,
                               BufferPlaces here) {
  const std::size_t bytes = in.bytes();
  const std::uint64_t asked = asking(fold, bytes);
  group_.publish(asked, here, nullptr, 0);
  const Rounds rounds = rounds_of(in, out);
  const bool in_segments = here.in != 0 && here.out != 0;
  if (!in_segments) stage(rounds, 0);  // while the records of the others arrive
  // From here on all ranks decide alike, since they compare the same records.
  const bool same_place = group_.compare(asked, here);
  if (in_segments && same_place) return zero_copy(here, bytes, fold);
  if (in_segments) stage(rounds, 0);
  const std::size_t count = ceil_div(bytes, rounds.length);
  later_rounds_ += count - 1;
  for (std::size_t i = 1; i < count + 2; ++i) {
    if (i >= 2) take(rounds, i - 2);
    if (i < count) stage(rounds, i);
    if (i - 1 < count) reduce_own(rounds, i - 1, fold);
  }
}

// ---- reduce-scatter --------------------------------------------------------------------------

// The chunked method without take(): in round i each rank stages window i of the other ranks'
// shares, and reduces that of its own share from the round before.
void SharedAllreduce::scatter_chunked(const Pieces& in, char* out, const Fold& fold,
                                      const Shares& shares, bool packed) {
  const std::size_t length = group_.scratch_bytes() / 2 / size_ / kLine * kLine;
  const std::size_t most = longest(shares),
                    count = std::max<std::size_t>(1, ceil_div(most, length));
  const auto filled = [&](std::size_t i) { return std::min(length, most - i * length); };
  const auto stage = [&](std::size_t i, ThreadedWork& work) {
    for (int owner = 0; owner < size_; ++owner) {
      if (owner == rank_) continue;
      char* const to = slot(rank_, i) + owner * length;
      for_window(shares[owner], {i * length, length}, [&](Range piece, std::size_t at) {
        work.read(group_.offering(), in, piece, to + at);
      });
    }
  };
  const auto sum = [&](std::size_t i, ThreadedWork& work) {
    for_window(shares[rank_], {i * length, length}, [&](Range piece, std::size_t at) {
      for (int other = 0; other < size_; ++other) {
        inputs_[other] = slot(other, i) + rank_ * length + at;
      }
      inputs_[rank_] = group_.threads().view(in, piece, slot(rank_, i) + rank_ * length + at);
      outputs_[0] = out + (packed ? i * length + at : piece.begin);
      work.fold(fold, inputs_.data(), size_, outputs_.data(), 1, piece.bytes);
    });
  };
  const std::uint64_t first = group_.calls() + later_rounds_;
  later_rounds_ += count - 1;
  for (std::size_t i = 0; i <= count; ++i) {
    if (i >= 2) group_.await_all(Flag::reduced, first + i - 2);
    if (i < count) {
      group_.threads().divide(2 * (size_ - 1) * filled(i),
                              [&](ThreadedWork& work) { stage(i, work); });
      group_.signal(Flag::staged, first + i);
    }
    if (i == 0) continue;
    group_.await_all(Flag::staged, first + i - 1);
    group_.threads().divide((size_ + 1) * filled(i - 1),
                            [&](ThreadedWork& work) { sum(i - 1, work); });
    group_.signal(Flag::reduced, first + i - 1);
  }
  group_.await_all(Flag::reduced, first + count - 1);
}

void SharedAllreduce::reduce_scatter(const Pieces& in, char* out, const Fold& fold,
                                     const Shares& shares, bool packed) {
  const std::size_t bytes = in.bytes();
  const std::uint64_t asked =
      fingerprint(with_op(Collective::reduce_scatter, fold.op), fold.dtype, bytes / fold.item());
  // A rank reads only its share, so the records carry as much as they can.
  const bool carried = bytes <= SharedGroup::kCarried;
  char* const payload = group_.claim(bytes);
  for (int owner = 0; carried && owner < size_; ++owner) {
    if (owner == rank_ && in.is_contiguous()) continue;
    for (const Range& range : shares[owner]) {
      group_.threads().divide(2 * range.bytes, [&](ThreadedWork& work) {
        work.read(group_.offering(), in, range, payload + range.begin);
      });
    }
  }
  group_.publish(asked);
  group_.compare(asked);
  if (!carried) return scatter_chunked(in, out, fold, shares, packed);
  for_window(shares[rank_], {0, bytes}, [&](Range piece, std::size_t at) {
    one_shot(in.is_contiguous() ? in.find(0).first : payload, bytes, piece,
             out + (packed ? at : piece.begin), fold);
  });
}

}  // namespace paropt
