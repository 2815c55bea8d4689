// The contract is in simulated_host.hpp.
//
// An event for each copy would be too slow to simulate. So a rank adds up the time of its work, and
// lets it pass before others can see an effect. They read its flags from a copy that is made then.
#include "simulated_host.hpp"

#include <mpi.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/uio.h>

#include <cstdlib>
#include <cstring>
#include <map>
#include <simgrid/s4u/Actor.hpp>
#include <simgrid/s4u/Engine.hpp>
#include <simgrid/s4u/Semaphore.hpp>
#include <tuple>
#include <utility>

#include "collectives/shared/shared_group.hpp"

namespace simulated {
namespace {

namespace s4u = simgrid::s4u;

constexpr std::size_t kWords = paropt::SharedGroup::kControl / 8;

struct Rank;

// The control block of a rank, which the ranks below its branch of the combining tree write too.
struct Block {
  const std::uint64_t* words = nullptr;
  std::uint64_t noticed[kWords] = {};  // any difference is the work of the running rank
  std::uint64_t shown[kWords] = {};
  double shown_at[kWords] = {};
  std::vector<Rank*> waiters;

  bool has_changed() const { return std::memcmp(noticed, words, sizeof noticed) != 0; }
};

struct Rank {
  double owed = 0;                     // seconds of work that have not passed yet
  std::vector<Block*> blocks;          // that it writes
  std::map<MPI_Request*, int> copies;  // bytes of the pending receives from the same host
  s4u::SemaphorePtr woken = s4u::Semaphore::create(0);

  bool has_signalled() const {
    return std::any_of(blocks.begin(), blocks.end(), std::mem_fn(&Block::has_changed));
  }
};

Costs costs;
int per_host = 1;
char* memory = nullptr;
std::vector<Rank*> by_actor;
std::map<const char*, Block, std::greater<>> by_control;

Rank& own() { return *by_actor[s4u::this_actor::get_pid()]; }
void touch(std::size_t bytes) { own().owed += bytes / costs.memory_rate; }

void await(const char* flag, std::uint64_t at_least) {
  Rank& rank = own();
  auto& [control, other] = *by_control.lower_bound(flag);
  const std::uint64_t& value = other.shown[(flag - control) / 8];
  if (value < at_least || rank.has_signalled()) catch_up();
  while (value < at_least) {
    other.waiters.push_back(&rank);
    rank.woken->acquire();
  }
  rank.owed += costs.flag;
}

}  // namespace

void start(const Costs& given, int ranks_per_host) {
  costs = given, per_host = ranks_per_host;
  if (!memory) memory = static_cast<char*>(SMPI_SHARED_MALLOC(1 << 30));
  const std::size_t actor = s4u::this_actor::get_pid();
  Rank* const rank = new Rank;
  by_actor.resize(std::max(by_actor.size(), actor + 1));
  by_actor[actor] = rank;
}

// The writes to a word take turns, as the arrivals at a branch do.
void catch_up() {
  Rank& rank = own();
  const double now = s4u::Engine::get_clock();
  double seconds = std::exchange(rank.owed, 0);
  std::vector<std::tuple<Block*, std::size_t, std::uint64_t>> writes;
  for (Block* block : rank.blocks) {
    if (!block->has_changed()) continue;
    for (std::size_t i = 0; i < kWords; ++i) {
      if (block->noticed[i] == block->words[i]) continue;
      writes.emplace_back(block, i, block->noticed[i] = block->words[i]);
      seconds = std::max(seconds, block->shown_at[i] - now);
    }
  }
  if (!writes.empty()) seconds += costs.signal;
  for (const auto& [block, i, value] : writes) block->shown_at[i] = now + seconds;
  s4u::this_actor::sleep_for(seconds);
  for (const auto& [block, i, value] : writes) block->shown[i] = value;
  for (const auto& [block, i, value] : writes) {
    for (Rank* waiter : std::exchange(block->waiters, {})) waiter->woken->release();
  }
}

char* buffer() { return memory; }

}  // namespace simulated

// The linker's --wrap sends calls here.
extern "C" {

int __wrap_MPI_Isend(const void*, int count, MPI_Datatype type, int to, int tag, MPI_Comm comm,
                     MPI_Request* request) {
  simulated::own().owed += simulated::costs.send;
  simulated::catch_up();
  return PMPI_Isend(simulated::buffer(), count, type, to, tag, comm, request);
}

int __wrap_MPI_Irecv(void*, int count, MPI_Datatype type, int from, int tag, MPI_Comm comm,
                     MPI_Request* request) {
  int rank = 0;
  MPI_Comm_rank(comm, &rank);
  const bool same_host = rank / simulated::per_host == from / simulated::per_host;
  if (same_host) simulated::own().copies[request] = count;
  simulated::catch_up();
  return PMPI_Irecv(simulated::buffer(), count, type, from, tag, comm, request);
}

// Reading the memory of another rank is one copy. Only the group's trial needs the bytes.
ssize_t __wrap_process_vm_readv(pid_t, const iovec* to, unsigned long, const iovec* from,
                                unsigned long, unsigned long) {
  std::memcpy(to->iov_base, from->iov_base, std::min<std::size_t>(to->iov_len, 8));
  simulated::touch(2 * to->iov_len);
  return to->iov_len;
}

// Every rank has a core of its own.
int __wrap_sched_getaffinity(pid_t, std::size_t bytes, cpu_set_t* cores) {
  std::memset(cores, 0xff, bytes);
  return 0;
}
}

namespace paropt {

using simulated::touch;

bool wait_for(Waiting&, MPI_Request* request, MPI_Status* status, std::size_t) {
  simulated::catch_up();
  MPI_Wait(request, status);
  // Inside a host, the receiver's core copies the message.
  if (const auto copy = simulated::own().copies.extract(request)) touch(2 * copy.mapped());
  return true;
}

// Only fragments need this, and the simulated messages have none.
bool wait_for(Waiting&, const std::function<bool()>&, std::size_t) { std::abort(); }

bool wait_for(Waiting&, const std::atomic<std::uint64_t>& flag, std::uint64_t at_least) {
  simulated::await(reinterpret_cast<const char*>(&flag), at_least);
  return true;
}

// The bytes are those that fold.cpp counts.
void Fold::operator()(const void* const*, int inputs, void* const*, int outputs,
                      std::size_t bytes) const {
  touch((inputs + outputs) * bytes);
}
void Fold::widen(float*, const void*, std::size_t n) const { touch(6 * n); }
void Fold::into_wide(float*, const void*, std::size_t n) const { touch(10 * n); }
void Fold::narrow(void*, const float*, std::size_t n) const { touch(6 * n); }
void copy_between(void*, const void*, std::size_t bytes) { touch(2 * bytes); }
void copy_offered(void*, const void*, std::size_t bytes) { touch(2 * bytes); }
void copy_own(void* out, const void* in, std::size_t bytes) { touch(out == in ? 0 : 2 * bytes); }

template <class T>
void weighted_sum(T*, T, const T*, T, const T*, std::size_t n) {
  touch(3 * n * sizeof(T));
}
template void weighted_sum(float*, float, const float*, float, const float*, std::size_t);
template void weighted_sum(double*, double, const double*, double, const double*, std::size_t);

// All ranks are in one process. Each has one segment, which begins with its control block.
SharedSegment::SharedSegment(MPI_Comm node, std::size_t bytes, bool)
    : bytes_(bytes), stride_(bytes) {
  int size = 0;
  MPI_Comm_rank(node, &rank_);
  MPI_Comm_size(node, &size);
  if (rank_ == 0) {
    const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    begin_ = static_cast<char*>(mmap(nullptr, size * bytes, PROT_READ | PROT_WRITE, flags, -1, 0));
    if (begin_ == MAP_FAILED) throw std::bad_alloc();
    madvise(begin_, size * bytes, MADV_NOHUGEPAGE);
  }
  MPI_Bcast(&begin_, sizeof begin_, MPI_BYTE, 0, node);
  const auto writes_to = [&](int rank) {
    simulated::Block& block = simulated::by_control[base(rank)];
    block.words = reinterpret_cast<const std::uint64_t*>(base(rank));
    simulated::own().blocks.push_back(&block);
  };
  writes_to(rank_);
  for (const Branch& branch : branches_above(rank_, size)) writes_to(branch.host);
}
void SharedSegment::unmap() {}
void SharedSegment::touch() {}

}  // namespace paropt
