// The contract is in cluster.hpp.
#include "cluster.hpp"

#include <sched.h>
#include <semaphore.h>
#include <sys/mman.h>
#include <sys/uio.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <map>
#include <random>
#include <thread>
#include <tuple>

#include "collectives/shared/shared_segment.hpp"
#include "collectives/transport/waiting.hpp"

// Null without ThreadSanitizer. Reads and writes are ignored together.
extern "C" {
[[gnu::weak]] void AnnotateIgnoreReadsBegin(const char*, int);
[[gnu::weak]] void AnnotateIgnoreReadsEnd(const char*, int);
[[gnu::weak]] void AnnotateIgnoreSyncBegin(const char*, int);
[[gnu::weak]] void AnnotateIgnoreSyncEnd(const char*, int);
[[gnu::weak]] void __tsan_read_range(void*, long);
[[gnu::weak]] void __tsan_write_range(void*, long);
[[gnu::weak]] void __real___tsan_atomic64_store(void*, long, int);
}

struct SimulatedRequest {
  bool sends;
  char* data;
  int bytes, peer;
  bool done = false;
  std::vector<char> buffered = {};  // not empty if the sender no longer knows this request
};

namespace simulated {
namespace {

// Hides a scope from ThreadSanitizer.
struct Unobserved {
  Unobserved() {
    if (__tsan_read_range) AnnotateIgnoreReadsBegin("", 0), AnnotateIgnoreSyncBegin("", 0);
  }
  ~Unobserved() {
    if (__tsan_read_range) AnnotateIgnoreSyncEnd("", 0), AnnotateIgnoreReadsEnd("", 0);
  }
};

struct Rank : Process {
  int number, node, local;
  sem_t turn;
  std::function<bool()> can_run = [] { return true; };
  int peer = -1;
  bool started = false, ended = false;
  long barriers = 0;
  const void* contribution = nullptr;  // to an all-gather
};

Cluster cluster;
std::vector<Rank> ranks;
std::vector<long> arrivals;  // at the barriers of each node
std::multimap<std::tuple<bool, int, int, int>, MPI_Request> unmatched;  // sends, from, to, tag
std::mt19937 generator;
int frozen = -1;
thread_local Rank* own = nullptr;

// ---- scheduler -------------------------------------------------------------------------------

bool leads_to_frozen(int rank) {
  for (std::size_t hop = 0; hop < ranks.size() && rank >= 0 && !ranks[rank].ended; ++hop) {
    if (rank == frozen) return true;
    rank = ranks[rank].peer;
  }
  return false;
}

void check_standstill() {
  for (Rank& rank : ranks) {
    if (rank.ended || leads_to_frozen(rank.number)) continue;
    own = &rank;
    fail("deadlock, waiting for rank " + std::to_string(rank.peer));
  }
  if (frozen < 0) return;
  std::fputs("all waits lead to the frozen rank\n", stderr);
  std::_Exit(0);
}

// The priorities stay for a while, so that some ranks get as far ahead of others as they can.
void pass_turn() {
  static std::size_t first = 0;
  if (generator() % 8 == 0) first = generator();
  for (std::size_t i = 0; i < ranks.size(); ++i) {
    Rank& next = ranks[(first + i) % ranks.size()];
    if (next.ended || next.number == frozen || !next.can_run()) continue;
    sem_post(&next.turn);
    return;
  }
  check_standstill();
}

void await_turn() {
  const Unobserved unobserved;
  while (sem_wait(&own->turn) != 0) {
  }
}

// Other ranks may run here, and do so until ready().
template <class Ready>
void switch_point(int peer, Ready ready) {
  const Unobserved unobserved;
  if (own->started && cluster.freeze_at-- == 0) frozen = own->number;
  if (frozen != own->number && ready() && generator() % (2 + ranks.size() / 16) != 0) return;
  own->can_run = ready, own->peer = peer;
  pass_turn();
  await_turn();
}

void switch_point() {
  switch_point(-1, [] { return true; });
}

// ---- communication ---------------------------------------------------------------------------

long node_size() { return cluster.nodes[own->node].size(); }

void node_barrier() {
  const Unobserved unobserved;
  const long &count = ++arrivals[own->node], all = ++own->barriers * node_size();
  switch_point(-1, [&count, all] { return count >= all; });
}

// MPI may access a buffer from the start of a request to its end.
void show_access(const SimulatedRequest& request) {
  if (!__tsan_read_range || request.bytes == 0) return;
  (request.sends ? __tsan_read_range : __tsan_write_range)(request.data, request.bytes);
}

void deliver(MPI_Request send, MPI_Request receive) {
  if (send->bytes > receive->bytes) fail("a message is truncated");
  std::copy_n(send->data, receive->bytes = send->bytes, receive->data);
  send->done = receive->done = true;
  if (!send->buffered.empty()) delete send;
}

MPI_Request buffered(MPI_Request send) {
  const MPI_Request copy = new SimulatedRequest(*send);
  copy->buffered.resize(send->bytes + 1);
  std::copy_n(send->data, send->bytes, copy->data = copy->buffered.data());
  send->done = true;
  return copy;
}

MPI_Request post(const SimulatedRequest& wanted, int from, int to, int tag) {
  show_access(wanted);
  const Unobserved unobserved;
  const MPI_Request request = new SimulatedRequest(wanted);
  const auto [match, end] = unmatched.equal_range({!wanted.sends, from, to, tag});
  if (match == end) {
    const bool eager = wanted.sends && wanted.bytes < cluster.eager_bytes;
    unmatched.insert({{wanted.sends, from, to, tag}, eager ? buffered(request) : request});
  } else {
    wanted.sends ? deliver(request, match->second) : deliver(match->second, request);
    unmatched.erase(match);
  }
  return request;
}

// A long copy ends early, as it does before a page that cannot be pinned.
ssize_t single_copy(const iovec& to, const iovec& from) {
  switch_point();
  own->copies += 1;
  if (const Unobserved unobserved; int(generator() % 100) < own->failing_copies) return -1;
  const std::size_t bytes = std::min<std::size_t>(to.iov_len, 100000);
  std::memcpy(to.iov_base, from.iov_base, bytes);
  return bytes;
}

}  // namespace

void run(const Cluster& given, const std::function<void(int, int)>& program) {
  cluster = given;
  generator.seed(cluster.seed);
  arrivals.resize(cluster.nodes.size());
  for (const auto& members : cluster.nodes) ranks.resize(ranks.size() + members.size());
  std::vector<std::thread> threads;
  for (std::size_t node = 0; node < cluster.nodes.size(); ++node) {
    int local = 0;
    for (const int number : cluster.nodes[node]) {
      Rank& rank = ranks[number];
      rank.number = number, rank.node = node, rank.local = local++;
      sem_init(&rank.turn, 0, 0);
      threads.emplace_back([&program, self = &rank] {
        own = self;
        await_turn();
        program(own->number, own->node);
        const Unobserved unobserved;
        own->ended = true;
        pass_turn();
      });
    }
  }
  sem_post(&ranks[0].turn);
  for (std::thread& thread : threads) thread.join();
  own = &ranks[0];
  if (!unmatched.empty()) fail("a message has not been received");
}

Process& process() { return *own; }

void start() {
  node_barrier();
  own->started = true;
}

void fail(const std::string& fault) {
  const Unobserved unobserved;
  std::fprintf(stderr, "rank %d, %s: %s\n", own->number, own->doing.c_str(), fault.c_str());
  std::_Exit(1);
}

}  // namespace simulated

using namespace simulated;

// ---- MPI -------------------------------------------------------------------------------------

int MPI_Comm_rank(MPI_Comm comm, int* rank) {
  *rank = comm == kNodeComm ? own->local : own->number;
  return MPI_SUCCESS;
}

int MPI_Comm_size(MPI_Comm comm, int* size) {
  *size = comm == kNodeComm ? node_size() : ranks.size();
  return MPI_SUCCESS;
}

int MPI_Isend(const void* data, int bytes, MPI_Datatype, int to, int tag, MPI_Comm,
              MPI_Request* request) {
  *request =
      post({true, static_cast<char*>(const_cast<void*>(data)), bytes, to}, own->number, to, tag);
  return MPI_SUCCESS;
}

int MPI_Irecv(void* data, int bytes, MPI_Datatype, int from, int tag, MPI_Comm,
              MPI_Request* request) {
  *request = post({false, static_cast<char*>(data), bytes, from}, from, own->number, tag);
  return MPI_SUCCESS;
}

// Unlike messages, the collectives of the setup order memory accesses.
int MPI_Allgather(const void* in, int bytes, MPI_Datatype, void* out, int, MPI_Datatype, MPI_Comm) {
  static std::atomic<int> ordering;
  own->contribution = in;
  ++ordering, node_barrier(), ++ordering;
  const Unobserved unobserved;
  for (const int other : cluster.nodes[own->node]) {
    std::memcpy(static_cast<char*>(out) + ranks[other].local * bytes, ranks[other].contribution,
                bytes);
  }
  node_barrier();
  return MPI_SUCCESS;
}

int MPI_Allreduce(const void*, void* data, int count, MPI_Datatype type, MPI_Op op, MPI_Comm comm) {
  const int n = type == MPI_INT ? count : count / sizeof(int), bytes = n * sizeof(int);
  std::vector<int> all(n * node_size());
  MPI_Allgather(data, bytes, MPI_BYTE, all.data(), bytes, MPI_BYTE, comm);
  for (std::size_t i = n; i < all.size(); ++i) {
    all[i % n] = op == MPI_MIN ? std::min(all[i % n], all[i]) : all[i % n] | all[i];
  }
  std::memcpy(data, all.data(), bytes);
  return MPI_SUCCESS;
}

// ---- the system; the linker's --wrap sends calls here ----------------------------------------

extern "C" {

ssize_t __wrap_process_vm_readv(pid_t, const iovec* here, long, const iovec* there, long, long) {
  return single_copy(*here, *there);
}

ssize_t __wrap_process_vm_writev(pid_t, const iovec* here, long, const iovec* there, long, long) {
  return single_copy(*there, *here);
}

int __wrap_sched_getaffinity(pid_t, std::size_t, cpu_set_t* cores) {
  CPU_SET(cluster.shared_cores ? 0 : own->local, cores);
  return 0;
}

// Under ThreadSanitizer raising a flag is a call, so a rank can also lose its core just before.
void __wrap___tsan_atomic64_store(void* flag, long value, int order) {
  switch_point();
  __real___tsan_atomic64_store(flag, value, order);
}
}

namespace paropt {

// That of waiting.cpp, which is compiled under this name.
bool real_wait_for(Waiting&, const std::atomic<std::uint64_t>& flag, std::uint64_t at_least);

bool wait_for(Waiting& waiting, const std::atomic<std::uint64_t>& flag, std::uint64_t at_least) {
  const auto raised = [&flag, at_least] {
    return flag.load(std::memory_order_relaxed) >= at_least;
  };
  if (waiting.timeout > 0 && !raised()) return false;
  own->flags += 1;
  switch_point(waiting.peer, raised);
  return real_wait_for(waiting, flag, at_least);
}

bool wait_for(Waiting& waiting, MPI_Request* handle, MPI_Status* status, std::size_t) {
  const MPI_Request request = std::exchange(*handle, MPI_REQUEST_NULL);
  switch_point(waiting.peer, [request] { return request->done; });
  show_access(*request);
  *status = {request->peer, request->bytes};
  delete request;
  return true;
}

bool wait_for(Waiting&, const std::function<bool()>& test, std::size_t) {
  finish_polled = [](MPI_Request* handle, MPI_Status* status) {
    Waiting for_one;
    for_one.peer = (*handle)->peer;
    wait_for(for_one, handle, status, 0);
  };
  const bool has_ended = test();
  finish_polled = nullptr;
  return has_ended;
}

// All ranks have it at one address, by which ThreadSanitizer knows it. It is never unmapped.
SharedSegment::SharedSegment(MPI_Comm node, std::size_t bytes, bool)
    : bytes_(bytes), stride_((bytes / 4096 + 1) * 4096) {
  void* memory = nullptr;
  if (own->local == 0) {
    constexpr int kFlags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    memory = mmap(nullptr, stride_ * node_size(), PROT_READ | PROT_WRITE, kFlags, -1, 0);
    if (memory == MAP_FAILED) fail("no memory");
    madvise(memory, stride_ * node_size(), MADV_NOHUGEPAGE);
  }
  std::vector<char*> all(node_size());
  MPI_Allgather(&memory, sizeof memory, MPI_BYTE, all.data(), sizeof memory, MPI_BYTE, node);
  begin_ = all[0];
}
void SharedSegment::unmap() {}
void SharedSegment::touch() {}

}  // namespace paropt
