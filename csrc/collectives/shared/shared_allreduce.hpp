// All-reduce among the ranks of one node through shared memory, without messages.
//
// After the ranks have compared their arguments (see shared_group.hpp), they use one of four
// methods, depending on the size and place of the buffers:
//
//   one-shot   Short vectors. The record carries the values, and every rank reduces all of them:
//              one wait per call. On a large node the last rank to arrive does so for all.
//   two-shot   Somewhat longer ones on a large node. Each rank reduces a part of the values that
//              the records carry, and a second record carries its result.
//   zero-copy  Buffers from allocate(), at the same place on every rank. Each rank reduces its
//              share of all inputs directly into all outputs.
//   chunked    All others, in rounds of limited size. In a round every rank
//                stages   the parts that it does not own: it copies them into its slot,
//                reduces  its own part from all slots, and writes the result back into them,
//                takes    the results of the other parts out of its slot.
//              Each rank has two slots, so that rounds overlap: while round i is staged, round i-1
//              is reduced and round i-2 taken. A rank waits only for work of the previous round.
//
// All methods fold the ranks in their order, so that all ranks end with the same bits in every run.
//
// The main cost is the transfer of cache lines between cores. The chunked method transfers each
// line twice: to the owner of the part, and back with the result to the rank that staged it. That
// rank writes to the same line two rounds later, when it is already in its cache.
#pragma once

#include <cstdint>
#include <vector>

#include "collectives/algorithms/fold.hpp"
#include "collectives/algorithms/team.hpp"
#include "shared_group.hpp"

namespace paropt {

class SharedAllreduce {
 public:
  // Local; the group must outlive it.
  explicit SharedAllreduce(SharedGroup& group);

  // Collective: reduce `in` of all ranks into `out` of every rank. They are the same or do not
  // overlap; aligned for their type. Bytes, dtype and op must be the same on all ranks, else
  // Mismatch is thrown on all of them before anything is written. Throws TimedOut on the deadline;
  // the group is unusable after that.
  void run(const char* in, char* out, std::size_t bytes, const Fold& fold);
  void run(const Pieces& in, const Pieces& out, const Fold& fold);

  // Collective: as run(), but each rank gets only its share of the result. That is `packed` into
  // `out`, or else has the places that it has in `in`. It may overwrite itself there.
  void reduce_scatter(const Pieces& in, char* out, const Fold& fold, const Shares& shares,
                      bool packed);

  // Bytes of the longest one-shot vector, the same on all ranks. In one shot a rank reads all
  // vectors. The chunked method reads less but waits twice more, which is cheap on separate cores.
  std::size_t one_shot_bytes() const { return one_shot_bytes_; }

 private:
  struct Rounds;

  void one_shot(const char* in, std::size_t bytes, Range range, char* out, const Fold& fold);
  void one_shot_by_last(std::uint64_t asked, const char* in, char* out, std::size_t bytes,
                        const Fold& fold);
  void two_shot(std::uint64_t asked, const char* in, char* out, std::size_t bytes,
                const Fold& fold);
  void zero_copy(BufferPlaces places, std::size_t bytes, const Fold& fold);
  bool is_short(std::size_t bytes) const;
  void run_long(const Pieces& in, const Pieces& out, const Fold& fold, BufferPlaces here);
  Rounds rounds_of(const Pieces& in, const Pieces& out) const;
  char* slot(int rank, std::size_t round) const;
  void stage(const Rounds& rounds, std::size_t index);
  void reduce_own(const Rounds& rounds, std::size_t index, const Fold& fold);
  void take(const Rounds& rounds, std::size_t index);
  void scatter_chunked(const Pieces& in, char* out, const Fold& fold, const Shares& shares,
                       bool packed);

  SharedGroup& group_;
  int rank_;
  int size_;
  std::size_t one_shot_bytes_;
  // Number of rounds of all calls, without the first one of each. Added to the number of calls, it
  // gives the values of the flags, which only grow and agree on all ranks: a call that ends with a
  // mismatch has staged at most one round.
  std::uint64_t later_rounds_ = 0;
  std::vector<const void*> inputs_;  // of one reduction, by rank
  std::vector<void*> outputs_;
};

}  // namespace paropt
