// How the ring of the all-reduce with a tolerance cuts its blocks into messages; no communication.
//
// A slab is cut into rounds, each with a chunk for every rank. The chunks decide where a block's
// sum begins, and so the bits of the result. With one thread, a round goes around the ring by
// itself, so that a chunk is still in the cache when its result returns. That is too little work
// for a team of threads. A *lap* then takes several rounds together, which changes no chunk and no
// bit.
#pragma once

#include <algorithm>
#include <vector>

#include "base/common.hpp"
#include "collectives/algorithms/team.hpp"

namespace paropt::tolerance {

// In blocks. Coding fewer does not repay the start of a parallel loop.
constexpr std::size_t kMinDividedSegment = 512;
constexpr std::size_t kMinDividedBlocks = 4096;  // of a call that repays waking the threads
constexpr std::size_t kMaxSegmentBytes = 1024 * 1024;

// The slabs of a vector of whole blocks, with at most so many bytes each, in the groups that share
// a ring. A group has at least `joined` bytes if the vector has, but less than twice that and a
// slab.
inline std::vector<Ranges> slabs_of(std::size_t bytes, std::size_t most, std::size_t block_bytes,
                                    std::size_t joined) {
  const std::size_t count = ceil_div(bytes, most);
  const std::size_t shortest = Range{0, bytes}.chunk(count - 1, count, block_bytes).bytes;
  const std::size_t each = std::max<std::size_t>(1, ceil_div(joined, shortest));
  std::vector<Ranges> groups(std::max<std::size_t>(1, count / each));
  for (std::size_t i = 0; i < count; ++i) {
    groups[i * groups.size() / count].push_back(Range{0, bytes}.chunk(i, count, block_bytes));
  }
  return groups;
}

// The blocks of one message: a part of the concatenation of one rank's chunks in a lap.
class Segment {
 public:
  Segment(const Range* first, std::size_t rounds, std::size_t stride)
      : first_(first), rounds_(rounds), stride_(stride) {
    for (std::size_t round = 0; round < rounds; ++round) part_.bytes += first[round * stride].bytes;
  }

  std::size_t bytes() const { return part_.bytes; }

  Segment chunk(std::size_t index, std::size_t count, std::size_t item) const {
    Segment one = *this;
    one.part_ = part_.chunk(index, count, item);
    return one;
  }

  // Call visit(range of the vector, its offset in the segment) for some bytes of the segment.
  template <class Visit>
  void for_ranges(Range some, const Visit& visit) const {
    std::size_t before = 0;
    for (std::size_t round = 0; round < rounds_; ++round) {
      const Range chunk = first_[round * stride_];
      const std::size_t begin = std::max(part_.begin + some.begin, before);
      const std::size_t end = std::min(part_.begin + some.end(), before + chunk.bytes);
      if (begin < end) visit(Range{chunk.begin + begin - before, end - begin}, begin - part_.begin);
      before += chunk.bytes;
    }
  }

 private:
  const Range* first_;
  std::size_t rounds_;
  std::size_t stride_;
  Range part_;
};

class RingLayout {
 public:
  // The slabs consist of whole blocks, and are not empty.
  RingLayout(const Ranges& slabs, std::size_t ranks, std::size_t block_bytes)
      : ranks_(ranks), block_bytes_(block_bytes) {
    for (const Range slab : slabs) {
      const std::size_t count = ranks * ceil_div(slab.bytes, ranks * kMaxChunk * block_bytes);
      for (std::size_t i = 0; i < count; ++i) chunks_.push_back(slab.chunk(i, count, block_bytes));
    }
    laps_ = rounds();
  }

  // The most blocks that a rank sends in one step of a round, and of a lap.
  std::size_t longest_chunk() const { return longest(chunks_) / block_bytes_; }
  std::size_t longest_step() const { return ceil_div(rounds(), laps_) * longest_chunk(); }

  // Give each round a lap, in segments of at most so many blocks.
  void cut_for_one_thread(std::size_t fitting) {
    laps_ = rounds();
    per_step_ = ceil_div(longest_step(), std::clamp<std::size_t>(fitting, 1, kMaxSegment));
  }

  // Join rounds until a step has two segments of at most so many blocks, so that one is coded while
  // the other travels. Returns whether they are long enough for threads.
  bool cut_for_threads(std::size_t threads, std::size_t fitting) {
    const std::size_t most = std::clamp<std::size_t>(fitting, 1, threads * kBlocksPerThread);
    laps_ = ceil_div(rounds(), std::max<std::size_t>(1, 2 * most / longest_chunk()));
    per_step_ = ceil_div(longest_step(), most);
    return longest_segment() >= kMinDividedSegment;
  }

  std::size_t laps() const { return laps_; }
  std::size_t per_step() const { return per_step_; }  // segments
  std::size_t longest_segment() const { return ceil_div(longest_step(), per_step_); }

  Segment segment(std::size_t lap, std::size_t rank, std::size_t index) const {
    const std::size_t first = lap * rounds() / laps_;
    const std::size_t end = (lap + 1) * rounds() / laps_;
    const Segment step(&chunks_[first * ranks_ + rank], end - first, ranks_);
    return step.chunk(index, per_step_, block_bytes_);
  }

 private:
  static constexpr std::size_t kBlocksPerThread = 2048;  // of a segment, if they fit
  static constexpr std::size_t kMaxChunk = 864;          // blocks
  // Up to 18 bits, that is under 64 KB, which MPI libraries send over TCP without a handshake.
  static constexpr std::size_t kMaxSegment = 216;

  std::size_t rounds() const { return chunks_.size() / ranks_; }

  std::size_t ranks_;
  std::size_t block_bytes_;
  Ranges chunks_;  // round by round, rank by rank
  std::size_t laps_;
  std::size_t per_step_ = 1;
};

}  // namespace paropt::tolerance
