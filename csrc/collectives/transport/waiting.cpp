// The contract is in waiting.hpp.
#include "waiting.hpp"

#include <sched.h>
#include <sys/resource.h>

#include <algorithm>
#include <thread>

#include "base/common.hpp"
#include "gpu_context.hpp"
#include "mpi_common.hpp"

namespace paropt {
namespace {

constexpr double kQuickYield = 3e-6;  // seconds; if yielding takes less, no other thread ran
// Sleeping for a share of the wait so far lengthens it by at most that share.
constexpr double kSleepShare = 1.0 / 32, kMaxSleep = 2e-3;
// Seconds awake per second of work. Interrupts look like work, but take a far smaller share.
constexpr double kEarned = 16;
// Polls have worked if they exceed idle ones by this many seconds. A fast core copies a fragment in
// less, so the excess of successive polls adds up, as in a CUSUM test (Page, 1954).
constexpr double kMinWork = 4e-7;
constexpr int kMaxIdlePolls = 8, kMaxIdlePollsBesideTraining = 3;
constexpr double kSecondsPerByte = 1e-9;  // of a message in fragments, at most
constexpr double kMaxInAdvance = 0.04;
// A longer gap between two polls means that the job was suspended, and counts as this much.
constexpr double kMaxInterval = 0.1;
// Ranks that share cores and yield them to each other starve the threads of the network. So for a
// while after a long wait, which tells of a slow link, they sleep early unless a message is long.
constexpr double kCrowdedAwake = 5e-4, kCrowdedSleepShare = 0.5;
constexpr std::chrono::milliseconds kCrowdedFor{500};
constexpr std::size_t kCrowdedBytes = 64 * 1024;

void pause_core() {
#if PAROPT_X86
  _mm_pause();
#elif defined(__aarch64__)
  asm volatile("isb" ::: "memory");  // `yield` takes no time on most cores
#else
  std::this_thread::yield();
#endif
}

long context_switches() {
  rusage usage;
  getrusage(RUSAGE_THREAD, &usage);
  return usage.ru_nvcsw + usage.ru_nivcsw;
}

// Estimates the duration of an idle poll, by the fastest twentieth of all time spent in polls. The
// minimum would not do: a poll returns at once while another thread is in the library. After the
// first polls it moves slowly, so that a transfer without idle polls does not raise it.
class IdlePolls {
 public:
  // Take the duration of a poll into the estimate; return its excess over twice an idle one.
  double include(double seconds) {
    constexpr double kRise = 2, kFall = 40;  // per second
    const double known = seconds_;
    const bool is_settling = first_ > 0;
    if (is_settling) first_ -= seconds < known ? kPollsPerFall : 1;
    const double weight = std::min(seconds, kMaxSleep);  // the job may have been suspended
    const double fall = is_settling ? 0.02 : kFall * weight;
    const double next = std::clamp(seconds, known * (1 - fall), known * (1 + kRise * weight));
    const bool starts_anew = !is_settling && has_settled_too_high(seconds < known / 2);
    seconds_.store(starts_anew ? seconds : next, std::memory_order_relaxed);
    return seconds - 2 * known;
  }

 private:
  // A long first transfer may fill the whole settling. A run of far shorter polls shows that. It
  // counts only once, since they may also be polls that return at once.
  bool has_settled_too_high(bool is_far_shorter) {
    constexpr int kRun = 240;
    const int run = run_.load(std::memory_order_relaxed);
    if (run == kRun) return false;
    run_.store(is_far_shorter ? run + 1 : 0, std::memory_order_relaxed);
    return is_far_shorter && run + 1 == kRun;
  }

  // Polls that do not lower the estimate count little, since the first ones may all be busy.
  static constexpr int kPollsPerFall = 100;
  std::atomic<double> seconds_{2e-5};
  std::atomic<int> first_{500 * kPollsPerFall};
  std::atomic<int> run_{0};
};

// Poll until it is done or finds no more work, or until it is time to look at the deadline. Return
// the seconds of work. A poll is also slow if the library has yielded the core in it.
template <class Poll>
double poll_while_busy(const Poll& poll, int max_idle, bool* done) {
  static IdlePolls idle_polls;
  double work = 0;
  double excess = 0;
  double suspected = 0;  // the seconds of the polls that have added to the excess
  const long switches = context_switches();
  for (int idle = 0; idle < max_idle && work < kLookSeconds;) {
    const Clock::time_point start = Clock::now();
    if ((*done = poll())) break;
    const double seconds = seconds_since(start);
    excess = std::max(0.0, excess + idle_polls.include(seconds));
    suspected = excess > 0 ? suspected + seconds : 0;
    if (excess < kMinWork) {
      ++idle;
    } else if (work == 0 && context_switches() != switches) {
      break;
    } else {
      work += suspected;
      idle = 0;
      excess = suspected = 0;
    }
  }
  return work;
}

template <class Poll>
bool yield_then_sleep(Waiting& waiting, Clock::time_point start, std::size_t bytes,
                      const Poll& poll) {
  const double in_advance =
      waiting.awake < kAwake ? 0 : std::min(kSecondsPerByte * bytes, kMaxInAdvance);
  double awake = waiting.awake + in_advance, before = 0, looked = 0, moved = 0, running = 0;
  const bool sleeps_early =
      waiting.crowded && bytes <= kCrowdedBytes && start < waiting.last_long_wait + kCrowdedFor;
  // This poll is not timed: after a sleep the caches are cold.
  for (bool done = false; !poll();) {
    const bool tired = awake < waiting.awake / 2;
    const double work = tired ? poll_while_busy(poll, kMaxIdlePolls, &done) : 0;
    if (done) break;
    const double waited = seconds_since(start);
    // The cap keeps a rank awake that has lost its core for a while.
    awake = std::max(0.0, awake - std::min(waited - before, kMaxSleep));
    awake = std::min(waiting.awake + in_advance, awake + kEarned * work);
    if (work > 0 && awake >= waiting.awake / 2) moved = waited;
    running += std::min(waited - before, kMaxInterval);
    before = waited;
    if (waiting.timeout > 0 && running > waiting.timeout) {
      // The ranks that wait for this one must not take it for the cause.
      if (waiting.heartbeat) waiting.heartbeat->beat(waiting.peer, Clock::time_point::max());
      return false;
    }
    const bool at_once = waiting.only_polls || (waiting.look_at_once && *waiting.look_at_once);
    if (at_once || waited > looked + kLookSeconds) {
      looked = waited;
      if (waited > kAwake) waiting.last_long_wait = Clock::now();
      const double allowed = waiting.awake;
      if (waiting.heartbeat) waiting.heartbeat->beat(waiting.peer);
      if (waiting.look) (*waiting.look)();
      if (waiting.awake > allowed) awake = waiting.awake;  // a caller has taken over the wait
    }
    if (waiting.only_polls) continue;
    if (awake > 0 && !(sleeps_early && waited - moved > kCrowdedAwake)) {
      sched_yield();
      waiting.alone = seconds_since(start) - waited < kQuickYield;
    } else {
      const double share = sleeps_early ? kCrowdedSleepShare : kSleepShare;
      const double pause = std::min(share * (waited - moved), kMaxSleep);
      std::this_thread::sleep_for(std::chrono::duration<double>(pause));
    }
  }
  return true;
}

// Spin on ready(), whose `cost` is in polls of memory, and go on with poll(). If another thread ran
// during the last yield, two ranks may share the core, and the other one needs it to arrive.
template <class Ready, class Poll>
bool wait(Waiting& waiting, int cost, std::size_t bytes, const Ready& ready, const Poll& poll) {
  if (ready()) return true;
  const Clock::time_point start = Clock::now();
  const int spins = waiting.alone ? waiting.spins : std::min(waiting.spins, kSpinsSharedCores);
  bool done = false;
  for (int spin = 0; spin < spins && !(done = ready()); spin += cost) pause_core();
  done = done || yield_then_sleep(waiting, start, bytes, poll);
  waiting.seconds += seconds_since(start);
  return done;
}

}  // namespace

bool wait_for(Waiting& waiting, MPI_Request* request, MPI_Status* status, std::size_t bytes) {
  const auto test = [&] {
    int done = 0;
    const InGpuContext context;
    MPI_CHECK(MPI_Test(request, &done, status));
    return done != 0;
  };
  return wait(waiting, 3, bytes, test, test);
}

bool wait_for(Waiting& waiting, const std::function<bool()>& test, std::size_t bytes) {
  return wait(waiting, 3, bytes, test, test);
}

bool wait_for(Waiting& waiting, const std::atomic<std::uint64_t>& flag, std::uint64_t at_least) {
  const auto raised = [&] { return flag.load(std::memory_order_acquire) >= at_least; };
  // A few polls that cost less than reading the clock.
  for (int poll = 0; poll < 20; ++poll) {
    if (raised()) return true;
  }
  return wait(waiting, 1, 0, raised, [&] {
    if (int found; !raised() && waiting.probed != MPI_COMM_NULL) {
      const InGpuContext context;
      MPI_Iprobe(0, waiting.unused_tag, waiting.probed, &found, MPI_STATUS_IGNORE);
    }
    return raised();
  });
}

bool make_progress(const std::function<bool()>& test) {
  bool done = false;
  while (poll_while_busy(test, kMaxIdlePollsBesideTraining, &done) >= kLookSeconds) {
  }
  return done;
}

}  // namespace paropt
