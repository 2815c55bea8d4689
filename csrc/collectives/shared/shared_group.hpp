// The ranks of one node, and their shared memory.
//
// Every collective in this memory begins in the same way: each rank publishes a record of its
// arguments (and of the places of its buffers, if these are in shared segments), waits for the
// records of the others and compares them. If they differ, all ranks throw. The record can carry
// some data: to gather a few bytes takes no further step. In later rounds of a call a rank may wait
// for some records only; it then waits for the others before it publishes its next one.
//
// On a large node a combining tree compares the records, so that the flags that a rank reads grow
// with the logarithm of the ranks.
//
// Ranks with several OpenMP threads divide their sums and copies among them. Waking the threads
// takes as long as copying a few hundred kilobytes, so such a group has longer rounds. It gets the
// memory that one rank per thread would have.
#pragma once

#include <mpi.h>
#include <sys/types.h>

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "collectives/algorithms/threaded_sums.hpp"
#include "collectives/transport/waiting.hpp"
#include "combining_tree.hpp"
#include "fingerprint.hpp"
#include "shared_segment.hpp"

namespace paropt {

struct SharedControl;

// Where a rank's buffers are; 0: not in a shared segment.
struct BufferPlaces {
  std::uint64_t in = 0;
  std::uint64_t out = 0;
  bool operator==(const BufferPlaces& o) const { return in == o.in && out == o.out; }
};

// Flags with which a rank tells the others its progress.
enum class Flag { staged, reduced, offered, mixed };
constexpr int kFlags = 4;

// Bytes of one rank that all ranks can read; `data` keeps the memory alive.
struct Shared {
  std::shared_ptr<const char> data;
  std::size_t bytes;
};

class SharedGroup {
 public:
  // Bytes that a record can carry: up to kInline are in its cache line, more are in a slot.
  static constexpr std::size_t kCarried = 256 * 1024;
  static constexpr std::size_t kInline = 32;
  // Bytes of scratch(). If ranks share cores, each round of a reduction waits until all of them
  // have run, so that few long rounds are faster.
  static constexpr std::size_t kScratch = 1024 * 1024;
  static constexpr std::size_t kScratchSharedCores = 5 * kScratch / 2;
  static constexpr std::size_t kControl = 1024;  // bytes of the control block
  // Bytes that a batch must read and write to be divided among threads.
  static constexpr std::size_t kMinDivided = 768 * 1024;

  // Collective over `node`, whose ranks share memory. `ranks` are their numbers in the
  // communicator. All memory for reductions is mapped here, since that is collective and cannot be
  // cancelled; see SharedSegment for `lazy`. The `limits` are this rank's own.
  SharedGroup(MPI_Comm node, std::vector<int> ranks, bool lazy = false, ThreadLimits limits = {});

  int rank() const { return rank_; }
  int size() const { return size_; }
  // Whether every rank can have its own core.
  bool own_core() const { return own_core_; }
  bool has_tree() const { return !branches_.empty(); }
  const ThreadLimits& threads() const { return threads_; }
  // Whether so many bytes travel in the longest rounds, for threads; the same on all ranks.
  bool has_long_rounds(std::size_t bytes) const { return scale_ > 1 && bytes >= kMinDivided; }
  // Bytes that a record can carry in these.
  std::size_t slot_bytes() const { return scale_ * kCarried; }

  // Collective: allocate `bytes` of shared memory, all zero, for every rank; return this rank's.
  // Throws NoSharedMemory on every rank or on none.
  std::shared_ptr<char> allocate(std::size_t bytes);

  // Collective: let all ranks read own[0..bytes); the lengths may differ. The result, by rank, is
  // valid until this rank's next share(), whose input it may be. Throws NoSharedMemory on every
  // rank or on none.
  std::vector<Shared> share(const void* own, std::size_t bytes);

  // Bytes of the segments of this rank, without those of allocate().
  std::size_t memory() const;

  Waiting waiting;

  // ---- for collectives in this memory. Every function that waits throws TimedOut on the deadline;
  // ---- the group is unusable after that.

  // Begin a call: publish its record, which carries `bytes` of payload.
  void publish(std::uint64_t asked, BufferPlaces places, const void* payload, std::size_t bytes);
  // The same in two steps, between which the caller writes the payload.
  char* claim(std::size_t bytes);
  // With a tree, the last rank to arrive calls if_last(), unless `asked` differs. That may read all
  // payloads and rewrite its own. After compare(), last_rank() names it.
  void publish(std::uint64_t asked, BufferPlaces places = {},
               const std::function<void()>& if_last = {});
  int last_rank() const;
  // Wait for the record of one rank.
  void await_record(int other);
  // Wait for the records of this call; true if all buffers are at the same place. Throws Mismatch
  // on all ranks if `asked` differs.
  bool compare(std::uint64_t asked, BufferPlaces places = {});
  // A barrier, which takes a record. Returns whether all have passed true.
  bool synchronize(bool succeeded = true);
  // Number of calls so far, the same on all ranks. Only tests set it, to a larger number.
  std::uint64_t calls() const { return calls_; }
  void set_calls(std::uint64_t calls) { await_records(), calls_ = calls; }
  BufferPlaces places_of(int rank) const;
  const char* payload(int rank, std::size_t bytes) const;

  // The places of this rank's buffers, and the memory at such a place on another rank.
  BufferPlaces places(const void* in, const void* out, std::size_t bytes) const;
  char* at(std::uint64_t place, int rank) const;

  // Scratch memory of each rank, which the current call alone uses.
  char* scratch(int rank) const { return slots(rank) + 2 * slot_bytes(); }
  std::size_t scratch_bytes() const {
    return std::max(scale_ * kScratch, own_core_ ? 0 : kScratchSharedCores);
  }

  // Whether every rank can read and write the ordinary memory of the others; containers may forbid
  // it, and so does PAROPT_SINGLE_COPY=0.
  bool reads_others() const { return !processes_.empty(); }
  // Copy from or to the memory of another rank, which must not use it until finish_copies().
  void read(int other, void* to, std::uint64_t address, std::size_t bytes);
  void write(int other, const void* from, std::uint64_t address, std::size_t bytes);
  // Wait for the copies of all ranks. False on all of them if any copy has failed, as it does on
  // memory that the kernel cannot pin.
  bool finish_copies() { return synchronize(!copy_failed_.exchange(false)); }

  // Copy to shared memory that others will read, and that this rank will not.
  ThreadedWork::Copy offering() const { return own_core_ ? copy_offered : copy_between; }
  void offer(void* to, const void* from, std::size_t bytes) const {
    threads_.copy(offering(), to, from, bytes);
  }

  // Raise a flag of this rank to `value`; wait until that of another rank, or of all, has reached
  // it.
  void signal(Flag flag, std::uint64_t value);
  void await(Flag flag, int other, std::uint64_t value);
  void await_all(Flag flag, std::uint64_t value);

 private:
  // What allocate() has returned. The number is the same on all ranks.
  struct Buffer {
    std::uint64_t number;
    const char* begin;
    const char* end;
    const SharedSegment* segment;  // valid unless `owners` has expired
    std::weak_ptr<SharedSegment> owners;
  };

  SharedControl& control(int rank) const;
  char* slots(int rank) const { return segment_->base(rank) + kControl; }
  std::uint64_t place(const void* data, std::size_t bytes) const;
  [[noreturn]] void disagree() const;
  void map_segment(bool lazy);
  void find_processes();
  void transfer(bool writes, int other, char* place, std::uint64_t address, std::size_t bytes);
  void arrive(std::size_t level, const std::function<void()>& if_last);
  void await_subtree(const Subtree& subtree);
  void await_records();

  MPI_Comm node_;
  int rank_ = 0;
  int size_ = 1;
  std::vector<int> ranks_;
  std::vector<Branch> branches_;  // above this rank
  // The control block, two slots for payloads, the scratch memory.
  std::unique_ptr<SharedSegment> segment_;
  std::shared_ptr<SharedSegment> shared_;
  std::vector<pid_t> processes_;  // by rank; empty where they cannot read one another's memory
  std::atomic<bool> copy_failed_{false};
  std::vector<Buffer> buffers_;
  std::uint64_t allocated_ = 0;
  bool own_core_ = true;
  ThreadLimits threads_;
  int scale_ = 1;  // of the slots and the scratch memory
  std::uint64_t calls_ = 0;
  bool all_arrived_ = true;  // at call `calls_`
};

}  // namespace paropt
