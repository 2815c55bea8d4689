#include "threads.hpp"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cfenv>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <mutex>
#include <utility>

#include "crowding.hpp"

#ifdef _OPENMP
#include <dlfcn.h>
#include <omp.h>
#include <pthread.h>
#include <sched.h>
#endif

namespace paropt {
namespace {

thread_local bool has_team = false;  // whether this thread has run our region since its last fork

#ifdef _OPENMP
// GNU OpenMP waits for ever for the threads that a process had before a fork. Another library may
// have started them, and this module may be loaded only in the child, so Linux is asked too.
bool was_forked() {
  constexpr unsigned kForkedWithoutExec = 0x40;  // PF_FORKNOEXEC, in the ninth field
  unsigned flags = 0;
  std::sscanf(stat_fields("/proc/self/stat").c_str(), " %*c %*d %*d %*d %*d %*d %u", &flags);
  return (flags & kForkedWithoutExec) != 0;
}

// omp_pause_resource_all, if the runtime is GNU's; those of LLVM and Intel survive a fork. It is
// looked up because the process may have loaded a runtime from before OpenMP 5.
using Pause = int (*)(int kind);
Pause find_pause() {
  Dl_info found;
  if (dladdr(reinterpret_cast<void*>(&omp_get_max_threads), &found) == 0) return nullptr;
  void* const runtime = dlopen(found.dli_fname, RTLD_LAZY | RTLD_NOLOAD);
  if (runtime == nullptr || dlsym(runtime, "kmp_get_blocktime") != nullptr) return nullptr;
  return reinterpret_cast<Pause>(dlsym(runtime, "omp_pause_resource_all"));
}

const Pause pause_runtime = find_pause();

// End the forking thread's team, for which the child's own loops would wait. The child never meets
// the teams of other threads, and the parent's next loop starts a new one.
void before_fork() {
  constexpr int kSoft = 1;  // omp_pause_soft
  if (has_team && pause_runtime != nullptr) has_team = pause_runtime(kSoft) != 0;
}

bool forked =
    (pthread_atfork(before_fork, nullptr, [] { forked = true, has_team = false; }), was_forked());

// Under OMP_PROC_BIND, the runtime pins each thread once, when it first needs that thread's place.
// All later threads and children would inherit that one core, so bring it about here, and undo it.
void keep_affinity() {
  thread_local bool has_place = false;
  if (std::exchange(has_place, true)) return;
  cpu_set_t cores[8];  // for 8192 CPUs, the limit of Linux
  if (sched_getaffinity(0, sizeof cores, cores) == 0 && omp_get_place_num() >= 0)
    sched_setaffinity(0, sizeof cores, cores);
}

bool in_parallel() { return omp_in_parallel() != 0; }
std::size_t threads_in_region() { return static_cast<std::size_t>(omp_get_num_threads()); }
#else
bool in_parallel() { return false; }
std::size_t threads_in_region() { return 1; }
#endif

std::atomic<std::size_t> default_grain{std::size_t{1} << 20};

// The size of the team for which this thread runs a task, or 0. Other libraries' teams do not
// count.
thread_local std::size_t team_size = 0;

struct {
  std::atomic<bool> enabled{false};
  std::mutex mutex;
  std::vector<std::size_t> threads;
} trace;

// What the threads of one loop share.
class Loop {
 public:
  Loop(std::size_t count, Schedule schedule, TaskRef task)
      : count_(count), schedule_(schedule), task_(task), failed_(count) {
    std::fegetenv(&callers_);
  }

  // Run tasks until none is left for this one of the workers.
  void work(std::size_t worker, std::size_t workers) noexcept {
    const std::size_t outer = std::exchange(team_size, threads_in_region());
    std::fenv_t own;
    std::fegetenv(&own), std::fesetenv(&callers_);
    const bool fixed = schedule_ == Schedule::fixed;
    std::size_t i = fixed ? worker : next_++;
    try {
      for (; i < count_; i = fixed ? i + workers : next_++) task_.call(task_.closure, i);
    } catch (...) {
      const std::lock_guard lock(mutex_);
      if (i < failed_) failed_ = i, error_ = std::current_exception();
    }
    std::fesetenv(&own);
    team_size = outer;
    ++workers_;
  }

  void finish() const {
    if (error_) std::rethrow_exception(error_);
    if (!trace.enabled) return;
    const std::lock_guard lock(trace.mutex);
    trace.threads.push_back(workers_);
  }

 private:
  const std::size_t count_;
  const Schedule schedule_;
  const TaskRef task_;
  std::fenv_t callers_;
  std::mutex mutex_;
  std::size_t failed_;
  std::exception_ptr error_;
  alignas(64) std::atomic<std::size_t> next_{0};
  std::atomic<std::size_t> workers_{0};
};

// Few tasks always go to the same threads, so that only these keep scratch memory for them. The
// others wait at the end of the region, where they help with nested loops.
void run_region(Loop& loop, std::size_t count) {
  has_team = true;
#pragma omp parallel
  {
    const auto thread = static_cast<std::size_t>(thread_number());
    if (thread < count) loop.work(thread, threads_in_region());
  }
}

// A nested region would start threads. OpenMP's tasks go to those of the team that are idle.
void run_nested(Loop& loop, std::size_t workers) {
#pragma omp taskgroup
  {
    for (std::size_t worker = 1; worker < workers; ++worker) {
#pragma omp task shared(loop)
      loop.work(worker, workers);
    }
    loop.work(0, workers);
  }
}

using Clock = std::chrono::steady_clock;

std::atomic<std::size_t> watched_cores{0}, crowded_count{0};

// Whether other threads of the process occupy the cores of the main thread's team. OpenBLAS's
// workers spin for 100 ms after each call. A team that shares their cores waits a time slice for
// its last thread in every loop, and then spins on these cores during the next call of BLAS.
class Crowding {
 public:
  bool operator()() {
    if (Clock::now() < valid_until_) return is_crowded_;
    const auto team = static_cast<std::size_t>(openmp_max_threads());
    const std::vector<long> threads = thread_ids();
    is_crowded_ = has_rivals(threads, team);
    if (is_crowded_ && threads != threads_) {  // the team may have new members, which spin too
      find_members(team);
      is_crowded_ = has_rivals(threads_, team);
    }
    const std::chrono::microseconds valid = kValidPerThread * threads.size();
    valid_until_ = Clock::now() + (is_crowded_ ? std::max(valid, kValidIfCrowded) : valid);
    return is_crowded_;
  }

 private:
  // Linux needs about 10 microseconds to describe a thread, so asking takes 2 % of the time.
  static constexpr std::chrono::microseconds kValidPerThread{500};
  static constexpr std::chrono::microseconds kValidIfCrowded{20'000};

  // A few rivals cost a large team less than it gains.
  bool has_rivals(const std::vector<long>& threads, std::size_t team) const {
    const std::size_t cores = watched_cores, spare = cores - std::min(cores, team);
    std::size_t missing = std::max(spare + 1, team / 2);
    for (const long id : threads) {
      const bool is_ours = id == getpid() || std::count(members_.begin(), members_.end(), id) > 0;
      if (!is_ours && is_running(id) && --missing == 0) return true;
    }
    return false;
  }

  void find_members(std::size_t team) {
    members_.assign(team, 0);
    const auto note = [](const void* ids, std::size_t i) {
      static_cast<long*>(const_cast<void*>(ids))[i] = own_thread_id();
    };
    Loop loop(team, Schedule::fixed, {members_.data(), note});
    run_region(loop, team);
    threads_ = thread_ids();
  }

  std::vector<long> members_, threads_;  // of the team, and of the process at that time
  Clock::time_point valid_until_;
  bool is_crowded_ = false;
};

bool is_crowded() {
  thread_local const bool is_main = own_thread_id() == getpid();
  static Crowding crowding;
  return watched_cores > 0 && is_main && crowding();
}

void run_loop(std::size_t count, Schedule schedule, TaskRef task) {
  Loop loop(count, schedule, task);
  team_size > 0 ? run_nested(loop, std::min(count, team_size)) : run_region(loop, count);
  loop.finish();
}

// Run the tasks on this thread, unless the first shows that the others outlast a few time slices.
void run_beside_rivals(std::size_t count, Schedule schedule, TaskRef task) {
  constexpr std::chrono::milliseconds kLongLoop{20};
  const Clock::time_point began = Clock::now();
  task.call(task.closure, 0);
  if (count > 2 && (Clock::now() - began) * (count - 1) > kLongLoop) {
    const auto next = [](const void* closure, std::size_t i) {
      const auto* const all = static_cast<const TaskRef*>(closure);
      all->call(all->closure, i + 1);
    };
    return run_loop(count - 1, schedule, {&task, next});
  }
  ++crowded_count;
  for (std::size_t i = 1; i < count; ++i) task.call(task.closure, i);
}

}  // namespace

#ifdef _OPENMP
int openmp_max_threads() { return forked ? 1 : (keep_affinity(), omp_get_max_threads()); }
void set_openmp_threads(int threads) { keep_affinity(), omp_set_num_threads(threads); }
int thread_number() { return omp_get_thread_num(); }
#else
int openmp_max_threads() { return 1; }
void set_openmp_threads(int) {}
int thread_number() { return 0; }
#endif

std::size_t entries_per_thread() { return default_grain.load(std::memory_order_relaxed); }

void set_entries_per_thread(std::size_t entries) {
  default_grain.store(std::max<std::size_t>(entries, 1), std::memory_order_relaxed);
}

std::size_t threads_for(std::size_t work, std::size_t grain) {
  if (work / 2 < grain || team_size > 0 || in_parallel()) return 1;
  return static_cast<std::size_t>(openmp_max_threads());
}

std::size_t threads_for_nested(std::size_t work) {
  if (work / 2 < entries_per_thread()) return 1;
  return team_size > 0 ? team_size : threads_for(work);
}

void run_on_team(std::size_t count, Schedule schedule, TaskRef task) {
  const bool yields = team_size == 0 && count > 0 && is_crowded();
  (yields ? run_beside_rivals : run_loop)(count, schedule, task);
}

std::size_t threads_to_lend() {
  constexpr int kRememberedCalls = 16;
  thread_local int serial_calls = 0;  // that are still to come
  const std::size_t threads = threads_for(SIZE_MAX);
  if (threads == 1) return 1;
  const bool yields = serial_calls > 0;
  serial_calls = is_crowded() ? kRememberedCalls : serial_calls - yields;
  if (yields) ++crowded_count;
  return yields ? 1 : threads;
}

void watch_cores(std::size_t cores) { watched_cores = cores; }
std::size_t crowded_loops() { return crowded_count; }

void start_loop_trace() { trace.enabled = true; }

std::vector<std::size_t> stop_loop_trace() {
  const std::lock_guard lock(trace.mutex);
  trace.enabled = false;
  return std::exchange(trace.threads, {});
}

}  // namespace paropt
