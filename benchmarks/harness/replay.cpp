// Measures the critical path of a step with any number of threads on one core; for LD_PRELOAD.
//
// It runs the threads' parts of each parallel loop of csrc/base/threads.cpp one after the other,
// and takes the CPU time of each. A loop counts as its slowest thread. Each task of a dynamic loop
// goes to the thread that would be free first. Time in MPI and in waits does not count.
//
// It sees neither the bandwidth of the memory nor cache lines that move between cores. It needs
// Linux and GNU OpenMP.
#include <mpi.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <numeric>
#include <vector>

namespace {

// Seconds outside the loops, of their slowest threads and of all their threads; and their number.
enum Total { kSerial, kSpan, kWork, kLoops, kTotals };

double totals[kTotals];  // of all threads of the program
std::mutex mutex;
std::atomic<int> team_size{1};
double tick;  // the cost of reading the clock

// No call says that a wait has ended. A time below these limits before the next poll belongs to it.
constexpr double kAfterTest = 100e-6;
constexpr double kAfterPause = 8e-6;

struct Thread {
  double last = -1;  // when its time was last taken
  double poll = 0;   // the limit that holds for its next poll
  int number = -1;   // in a loop
  bool is_in_mpi = false;
  unsigned failures = 0;
};
thread_local Thread self;

double now() {
  timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return time.tv_sec + 1e-9 * time.tv_nsec;
}

double lap() {
  const double before = self.last;
  self.last = now();
  return before < 0 ? 0 : std::max(0.0, self.last - before - tick);
}

void add(Total total, double amount) {
  const std::lock_guard lock(mutex);
  totals[total] += amount;
}

// Count the time since the last event.
void arrive(bool is_poll) {
  const double seconds = lap();
  if (!is_poll || seconds >= self.poll) add(kSerial, seconds);
  self.poll = 0;
}

void nap(long nanoseconds) {
  const timespec time{0, nanoseconds};
  syscall(SYS_nanosleep, &time, nullptr);
}

// The first members of the class Loop.
struct Loop {
  std::size_t count;
  int is_dynamic;
  const void* closure;
  void (*call)(const void* closure, std::size_t i);
};

// The two arguments of the parallel region are a Loop on the caller's stack, and its count.
Loop& loop_of(void* data) {
  const auto* const words = static_cast<const std::uintptr_t*>(data);
  for (int i = 0; i < 2; ++i) {
    if (words[i] - reinterpret_cast<std::uintptr_t>(data) + 4096 > 8192) continue;
    Loop& loop = *reinterpret_cast<Loop*>(words[i]);
    if (loop.count == words[1 - i] && (loop.is_dynamic & ~1) == 0) return loop;
  }
  std::fputs("replay.cpp: this is no Loop of threads.cpp, or that class has changed\n", stderr);
  std::abort();
}

struct TimedLoop {
  Loop original;
  std::vector<double>& busy;
};

void timed_task(const void* closure, std::size_t i) {
  const TimedLoop& timed = *static_cast<const TimedLoop*>(closure);
  lap();
  timed.original.call(timed.original.closure, i);
  *std::min_element(timed.busy.begin(), timed.busy.end()) += lap();
}

// A rank that polls in vain sleeps now and then, and so leaves the cores to the others.
template <class Call>
int in_mpi(double up_to_next_poll, const int* has_succeeded, const Call& call) {
  if (self.is_in_mpi) return call();
  arrive(up_to_next_poll > 0);
  self.is_in_mpi = true;
  const int error = call();
  self.is_in_mpi = false;
  if (up_to_next_poll > 0 && !(has_succeeded && *has_succeeded)) {
    if (++self.failures % 4 == 0) nap(50000);
    self.poll = up_to_next_poll;
  }
  lap();
  return error;
}

int pause_for(long nanoseconds) {
  if (self.is_in_mpi || self.number >= 0) {
    nap(nanoseconds);
    return 0;
  }
  const double poll = std::max(self.poll, kAfterPause);
  arrive(true);
  nap(nanoseconds);
  lap();
  self.poll = poll;
  return 0;
}

}  // namespace

extern "C" {

void replay_begin(int threads) {
  team_size = threads;
  tick = 1;
  for (int i = 0; i < 20; ++i) {
    const double start = now();
    tick = std::min(tick, now() - start);
  }
  const std::lock_guard lock(mutex);
  std::fill_n(totals, kTotals, 0);
  self.poll = 0;
  self.last = now();
}

// A thread that has worked for the step calls this when it is done.
void replay_leave() { arrive(false); }

void replay_end(double* out) {
  arrive(false);
  const std::lock_guard lock(mutex);
  std::copy_n(totals, kTotals, out);
}

int omp_get_max_threads() { return team_size; }
int omp_get_num_threads() { return self.number >= 0 ? team_size.load() : 1; }
int omp_get_thread_num() { return std::max(self.number, 0); }
int omp_in_parallel() { return self.number >= 0; }

void GOMP_parallel(void (*body)(void*), void* data, unsigned, unsigned) {
  arrive(false);
  std::vector<double> busy(team_size);
  if (busy.size() == 1) {  // only other libraries start a region then
    self.number = 0;
    body(data);
    self.number = -1;
    return;
  }
  Loop& loop = loop_of(data);
  const TimedLoop timed{loop, busy};
  if (loop.is_dynamic) {
    loop.closure = &timed;
    loop.call = timed_task;
  }
  lap();
  for (self.number = 0; self.number < team_size; ++self.number) {
    body(data);
    if (loop.is_dynamic) break;  // the first thread has taken all tasks
    busy[self.number] = lap();
  }
  self.number = -1;
  add(kLoops, 1);
  add(kSpan, *std::max_element(busy.begin(), busy.end()));
  add(kWork, std::accumulate(busy.begin(), busy.end(), 0.0));
  lap();
}

int MPI_Test(MPI_Request* request, int* flag, MPI_Status* status) {
  return in_mpi(kAfterTest, flag, [&] { return PMPI_Test(request, flag, status); });
}

int MPI_Iprobe(int source, int tag, MPI_Comm comm, int* flag, MPI_Status* status) {
  return in_mpi(kAfterPause, nullptr, [&] { return PMPI_Iprobe(source, tag, comm, flag, status); });
}

int MPI_Isend(const void* data, int count, MPI_Datatype type, int to, int tag, MPI_Comm comm,
              MPI_Request* request) {
  return in_mpi(0, nullptr, [&] { return PMPI_Isend(data, count, type, to, tag, comm, request); });
}

int MPI_Irecv(void* data, int count, MPI_Datatype type, int from, int tag, MPI_Comm comm,
              MPI_Request* request) {
  return in_mpi(0, nullptr,
                [&] { return PMPI_Irecv(data, count, type, from, tag, comm, request); });
}

int sched_yield() { return pause_for(100000); }

int nanosleep(const timespec* time, timespec* left) {
  if (time->tv_sec) return syscall(SYS_nanosleep, time, left);
  return pause_for(std::max(time->tv_nsec, 100000L));
}

}  // extern "C"
