// The contract is in shared_group.hpp.
#include "shared_group.hpp"

#include <sched.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <cstring>

#include "collectives/transport/counts.hpp"
#include "collectives/transport/mpi_common.hpp"

namespace paropt {
namespace {

constexpr std::size_t kLine = 64;
// A place has a buffer's number, from 1 on, in the upper bits and the offset in the lower ones.
constexpr int kOffsetBits = 40;
constexpr std::size_t kMinShared = 64 * 1024;
constexpr std::size_t kMaxScale = 8;

// Number of cores that the ranks of the node may use in total; 0 if unknown. Collective.
int usable_cores(MPI_Comm node) {
  cpu_set_t cores;
  CPU_ZERO(&cores);
  if (sched_getaffinity(0, sizeof cores, &cores) != 0) CPU_ZERO(&cores);
  MPI_CHECK(MPI_Allreduce(MPI_IN_PLACE, &cores, sizeof cores, MPI_BYTE, MPI_BOR, node));
  return CPU_COUNT(&cores);
}

bool single_copy_is_allowed() {
  const char* const value = std::getenv("PAROPT_SINGLE_COPY");
  return value == nullptr || std::strcmp(value, "0") != 0;
}

}  // namespace

// Data of different ranks, and of one rank for different waits, is on separate cache lines.
struct SharedControl {
  // The record of call c is records[c % 2]. The other ranks have read it when they publish call
  // c+1; the writer waits for that before it publishes c+2.
  struct alignas(kLine) Record {
    std::atomic<std::uint64_t> call;
    std::uint64_t asked;
    BufferPlaces places;
    char payload[SharedGroup::kInline];
  };
  struct alignas(kLine) Counter {
    std::atomic<std::uint64_t> value;
  };
  // What the records of a subtree have in common; the arguments are those of its first rank.
  struct Summary {
    std::uint64_t asked;
    BufferPlaces places;
    bool same_asked, same_places;
    int last_rank;

    void include(const Summary& other) {
      same_asked = same_asked && other.same_asked && asked == other.asked;
      same_places = same_places && other.same_places && places == other.places;
    }
  };
  Record records[2];
  Counter flags[kFlags];

  // Of the branch that this rank hosts. One summary is enough: its readers are done with it before
  // the branch can complete the next call.
  alignas(kLine) std::atomic<std::uint64_t> arrivals;   // of its children, in all calls
  alignas(kLine) std::atomic<std::uint64_t> completed;  // the last call at which all have arrived
  Summary summary;
};
static_assert(sizeof(SharedControl::Record) == kLine);
static_assert(sizeof(SharedControl) <= SharedGroup::kControl);

SharedGroup::SharedGroup(MPI_Comm node, std::vector<int> ranks, bool lazy, ThreadLimits limits)
    : node_(node), ranks_(std::move(ranks)), threads_(limits) {
  MPI_CHECK(MPI_Comm_rank(node, &rank_));
  MPI_CHECK(MPI_Comm_size(node, &size_));
  branches_ = branches_above(rank_, size_);
  own_core_ = usable_cores(node) >= size_;
  waiting.spins = own_core_ ? kSpins : kSpinsSharedCores;
  map_segment(lazy);
  find_processes();
}

void SharedGroup::map_segment(bool lazy) {
  scale_ = size_ > 1 ? std::min(kMaxScale, threads_.threads_for(SIZE_MAX)) : 1;
  MPI_CHECK(MPI_Allreduce(MPI_IN_PLACE, &scale_, 1, MPI_INT, MPI_MIN, node_));
  while (!segment_) {
    try {
      const std::size_t bytes = kControl + 2 * slot_bytes() + scratch_bytes();
      segment_ = std::make_unique<SharedSegment>(node_, bytes, lazy);
    } catch (const NoSharedMemory&) {
      if (std::exchange(scale_, 1) == 1) throw;
    }
  }
  // Short rounds would wake the threads too often.
  if (size_ > 1 && scale_ == 1) threads_.min_bytes *= 4;
}

// Test whether every rank can read a secret number of the next rank, and write it back. In separate
// containers the process id of that rank may belong to another process here.
void SharedGroup::find_processes() {
  struct Trial {
    std::uint64_t secret;
    std::uint64_t address;
    std::int32_t process;
    std::int32_t allowed;
  };
  std::uint64_t secret =
      static_cast<std::uint64_t>(Clock::now().time_since_epoch().count()) ^ 0x9e3779b97f4a7c15u;
  const Trial own{secret, reinterpret_cast<std::uint64_t>(&secret), getpid(),
                  single_copy_is_allowed()};
  std::vector<Trial> trials(static_cast<std::size_t>(size_));
  MPI_CHECK(MPI_Allgather(&own, sizeof own, MPI_BYTE, trials.data(), sizeof own, MPI_BYTE, node_));
  // Not even a trial then: a sandbox may end the process for the system call.
  if (!std::all_of(trials.begin(), trials.end(), [](Trial one) { return one.allowed; })) return;
  for (const Trial& trial : trials) processes_.push_back(static_cast<pid_t>(trial.process));
  const int next = (rank_ + 1) % size_;
  std::uint64_t found = 0;
  read(next, &found, trials[next].address, sizeof found);
  if (found == trials[next].secret) write(next, &found, trials[next].address, sizeof found);
  int works = !copy_failed_ && found == trials[next].secret;
  MPI_CHECK(MPI_Allreduce(MPI_IN_PLACE, &works, 1, MPI_INT, MPI_MIN, node_));
  if (works == 0) processes_.clear();
}

void SharedGroup::read(int other, void* to, std::uint64_t address, std::size_t bytes) {
  transfer(false, other, static_cast<char*>(to), address, bytes);
}

void SharedGroup::write(int other, const void* from, std::uint64_t address, std::size_t bytes) {
  transfer(true, other, static_cast<char*>(const_cast<void*>(from)), address, bytes);
}

void SharedGroup::transfer(bool writes, int other, char* place, std::uint64_t address,
                           std::size_t bytes) {
  const auto copy = [&](Range part) {
    counts().touched += 2 * part.bytes;
    for (std::size_t at = part.begin; at < part.end();) {
      const iovec here{place + at, part.end() - at};
      const iovec there{reinterpret_cast<void*>(address + at), here.iov_len};
      const auto call = writes ? process_vm_writev : process_vm_readv;
      const ssize_t count = call(processes_[other], &here, 1, &there, 1, 0);
      if (count <= 0) return copy_failed_.store(true);
      at += static_cast<std::size_t>(count);
    }
  };
  threads_.divide(2 * bytes, [&](ThreadedWork& work) { work.add(bytes, copy); });
}

std::size_t SharedGroup::memory() const {
  return segment_->bytes() + (shared_ ? shared_->bytes() : 0);
}

std::shared_ptr<char> SharedGroup::allocate(std::size_t bytes) {
  const auto segment = std::make_shared<SharedSegment>(node_, bytes);
  segment->touch();
  char* const own = segment->base(rank_);
  buffers_.erase(std::remove_if(buffers_.begin(), buffers_.end(),
                                [](const Buffer& buffer) { return buffer.owners.expired(); }),
                 buffers_.end());
  // After the numbers are used up, new buffers are reduced like any other memory.
  if (++allocated_ >> (64 - kOffsetBits) == 0) {
    buffers_.push_back({allocated_, own, own + bytes, segment.get(), segment});
  }
  return std::shared_ptr<char>(segment, own);
}

SharedControl& SharedGroup::control(int rank) const {
  return *reinterpret_cast<SharedControl*>(segment_->base(rank));
}

// ---- places ----------------------------------------------------------------------------------

std::uint64_t SharedGroup::place(const void* data, std::size_t bytes) const {
  const char* const begin = static_cast<const char*>(data);
  for (const Buffer& buffer : buffers_) {
    // The addresses of a freed buffer may have been reused.
    if (begin < buffer.begin || begin + bytes > buffer.end || buffer.owners.expired()) continue;
    return buffer.number << kOffsetBits | static_cast<std::uint64_t>(begin - buffer.begin);
  }
  return 0;
}

BufferPlaces SharedGroup::places(const void* in, const void* out, std::size_t bytes) const {
  const std::uint64_t from = place(in, bytes);
  return {from, in == out ? from : place(out, bytes)};
}

char* SharedGroup::at(std::uint64_t place, int rank) const {
  const std::uint64_t offset = place & ((std::uint64_t{1} << kOffsetBits) - 1);
  const auto buffer = std::find_if(buffers_.begin(), buffers_.end(), [&](const Buffer& buffer) {
    return buffer.number == place >> kOffsetBits;
  });
  return buffer->segment->base(rank) + offset;
}

// ---- records and flags -----------------------------------------------------------------------

char* SharedGroup::claim(std::size_t bytes) {
  await_records();
  ++calls_;
  all_arrived_ = false;
  return const_cast<char*>(payload(rank_, bytes));
}

void SharedGroup::publish(std::uint64_t asked, BufferPlaces places,
                          const std::function<void()>& if_last) {
  SharedControl::Record& record = control(rank_).records[calls_ % 2];
  record.asked = asked;
  record.places = places;
  if (has_tree()) arrive(0, if_last);
  record.call.store(calls_, std::memory_order_release);
}

void SharedGroup::publish(std::uint64_t asked, BufferPlaces places, const void* payload,
                          std::size_t bytes) {
  char* const place = claim(bytes);
  if (bytes > 0) offer(place, payload, bytes);
  publish(asked, places);
}

void SharedGroup::await_record(int other) {
  waiting.peer = ranks_[other];
  if (!wait_for(waiting, control(other).records[calls_ % 2].call, calls_)) {
    throw TimedOut();
  }
}

void SharedGroup::await_records() {
  if (all_arrived_) return;
  if (has_tree()) {
    for (const Branch& branch : branches_) {
      for (const Subtree& child : branch.children) {
        if (!child.contains(rank_)) await_subtree(child);
      }
    }
  } else {
    for (int other = 0; other < size_; ++other) {
      if (other != rank_) await_record(other);
    }
  }
  all_arrived_ = true;
}

bool SharedGroup::compare(std::uint64_t asked, BufferPlaces places) {
  await_records();
  if (has_tree()) {
    const SharedControl::Summary& all = control(branches_.back().host).summary;
    if (!all.same_asked) disagree();
    return all.same_places;
  }
  bool same_place = true;
  for (int other = 0; other < size_; ++other) {
    if (other == rank_) continue;
    const SharedControl::Record& record = control(other).records[calls_ % 2];
    if (record.asked != asked) disagree();
    same_place = same_place && record.places == places;
  }
  return same_place;
}

bool SharedGroup::synchronize(bool succeeded) {
  const std::uint64_t asked = fingerprint(Collective::barrier, Dtype::float32, 0);
  publish(asked, {succeeded, 0}, nullptr, 0);
  return compare(asked, {succeeded, 0}) && succeeded;
}

BufferPlaces SharedGroup::places_of(int rank) const {
  return control(rank).records[calls_ % 2].places;
}

const char* SharedGroup::payload(int rank, std::size_t bytes) const {
  if (bytes <= kInline) return control(rank).records[calls_ % 2].payload;
  return slots(rank) + calls_ % 2 * slot_bytes();
}

void SharedGroup::disagree() const {
  std::string text = "the ranks disagree:";
  for (int other = 0; other < size_; ++other) {
    text += (other == 0 ? " rank " : ", rank ") + std::to_string(ranks_[other]) + " passed " +
            described(control(other).records[calls_ % 2].asked);
  }
  throw Mismatch(text + "; all ranks must pass the same size, dtype and op");
}

void SharedGroup::signal(Flag flag, std::uint64_t value) {
  control(rank_).flags[static_cast<int>(flag)].value.store(value, std::memory_order_release);
}

void SharedGroup::await(Flag flag, int other, std::uint64_t value) {
  const auto& raised = control(other).flags[static_cast<int>(flag)].value;
  waiting.peer = ranks_[other];
  if (!wait_for(waiting, raised, value)) throw TimedOut();
}

void SharedGroup::await_all(Flag flag, std::uint64_t value) {
  for (int other = 0; other < size_; ++other) {
    if (other != rank_) await(flag, other, value);
  }
}

// ---- combining tree --------------------------------------------------------------------------
//
// The last child to arrive at a branch summarizes it, and goes on to the parent. Arriving waits for
// nobody. So the tree is complete as soon as the last rank has published, even if no other one has
// a core at that time.
//
// A rank waits for the siblings along its path, from the bottom up, and not for the root. Flags are
// raised from the top down, and the record last. So while the flag of a subtree is missing, its
// first rank either is the cause or waits for a part of that subtree, and a timeout can follow it.

void SharedGroup::arrive(std::size_t level, const std::function<void()>& if_last) {
  const auto& [host, children] = branches_[level];
  SharedControl& branch = control(host);
  if ((branch.arrivals.fetch_add(1, std::memory_order_acq_rel) + 1) % children.size() != 0) return;
  const auto summary_of = [&](const Subtree& child) -> SharedControl::Summary {
    if (child.size > 1) return control(child.host).summary;
    const SharedControl::Record& record = control(child.host).records[calls_ % 2];
    return {record.asked, record.places, true, true, child.first};
  };
  SharedControl::Summary summary = summary_of(children[0]);
  for (std::size_t i = 1; i < children.size(); ++i) summary.include(summary_of(children[i]));
  summary.last_rank = rank_;
  branch.summary = summary;
  if (level + 1 < branches_.size()) {
    arrive(level + 1, if_last);
    branch.completed.store(calls_, std::memory_order_release);
  } else if (if_last && summary.same_asked) {
    if_last();
  }
}

void SharedGroup::await_subtree(const Subtree& subtree) {
  if (subtree.size == 1) return await_record(subtree.first);
  waiting.peer = ranks_[subtree.first];
  if (!wait_for(waiting, control(subtree.host).completed, calls_)) throw TimedOut();
}

int SharedGroup::last_rank() const { return control(branches_.back().host).summary.last_rank; }

// ---- share -----------------------------------------------------------------------------------

std::vector<Shared> SharedGroup::share(const void* own, std::size_t bytes) {
  std::vector<char> copy;
  const char* const from = static_cast<const char*>(own);
  if (shared_ && from >= shared_->base(0) && from < shared_->base(size_)) {
    copy.assign(from, from + bytes), own = copy.data();  // its owner is about to overwrite it
  }
  const std::uint64_t asked = fingerprint(Collective::share, Dtype::float32, 0);
  publish(asked, BufferPlaces{bytes, 0}, nullptr, 0);
  compare(asked, BufferPlaces{});
  // All ranks have entered this call, so none still reads the result of the previous one.
  std::size_t most = 0;
  for (int other = 0; other < size_; ++other) most = std::max(most, places_of(other).in);
  if (!shared_ || shared_->bytes() < most) {
    const std::size_t before = shared_ ? shared_->bytes() : kMinShared;
    shared_.reset();  // there may not be memory for both
    shared_ = std::make_shared<SharedSegment>(node_, std::max(most, before + before / 2));
  }
  if (bytes > 0) threads_.copy(copy_between, shared_->base(rank_), own, bytes);
  std::vector<Shared> found;
  for (int other = 0; other < size_; ++other) {
    const std::shared_ptr<const char> data(shared_, shared_->base(other));
    found.push_back({data, places_of(other).in});
  }
  synchronize();
  return found;
}

}  // namespace paropt
