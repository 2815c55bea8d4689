// Waiting for a message on a slow link, with next to no processor time.
//
// MPI moves bytes only while it is called, and has no wait that sleeps. So the thread polls for as
// long as the polls find work, and sleeps in between. While the training computes on the same core
// it sleeps longer, until a doorbell says that the training waits too.
#pragma once

#include <algorithm>
#include <condition_variable>
#include <mutex>

#include "mpi_common.hpp"
#include "waiting.hpp"

namespace paropt {

// As Python's threading.Event, for a thread that does not hold the GIL.
class Doorbell {
 public:
  void set(bool rung) {
    {
      const std::lock_guard lock(mutex_);
      rung_ = rung;
    }
    if (rung) changed_.notify_all();
  }

  bool wait(double seconds) {
    std::unique_lock lock(mutex_);
    return changed_.wait_for(lock, std::chrono::duration<double>(seconds), [&] { return rung_; });
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  bool rung_ = false;
};

// Poll until the request is complete, or MPI has nothing to do. Over TCP a poll moves only some
// kilobytes, and only its duration tells whether it has. The request stays active, so that its
// owner gets the status or the error.
inline bool make_progress(MPI_Request request) {
  constexpr int kMaxPolls = 256, kMaxIdle = 3;
  constexpr double kMinWork = 1e-6;  // seconds
  thread_local double fastest = 1;
  fastest *= 1.01;  // idle polls get slower with more connections
  for (int poll = 0, idle = 0; poll < kMaxPolls && idle < kMaxIdle; ++poll) {
    const Clock::time_point start = Clock::now();
    int done = 0;
    if (MPI_Request_get_status(request, &done, MPI_STATUS_IGNORE) != MPI_SUCCESS || done)
      return true;
    const double seconds = seconds_since(start);
    fastest = std::clamp(seconds, 1e-8, fastest);
    idle = seconds < 2 * fastest + kMinWork ? idle + 1 : 0;
  }
  return false;
}

// Beside the training: return once the request is complete or the bell has rung.
inline void wait_in_background(MPI_Request request, Doorbell& bell, double interval) {
  while (!make_progress(request) && !bell.wait(interval)) {
  }
}

// While the training waits, as it has for `waited` seconds: return once the request is complete, or
// after `seconds`. Sleeping for a share of the wait so far lengthens it by at most that share.
inline void wait_in_foreground(MPI_Request request, double waited, double seconds) {
  constexpr double kAwake = 3e-4, kShare = 1.0 / 16, kMaxSleep = 1e-3;
  const Clock::time_point start = Clock::now();
  while (!make_progress(request) && seconds_since(start) < seconds) {
    const double so_far = waited + seconds_since(start);
    if (so_far < kAwake) {
      sched_yield();
    } else {
      const double pause = std::min(kShare * so_far, kMaxSleep);
      std::this_thread::sleep_for(std::chrono::duration<double>(pause));
    }
  }
}

}  // namespace paropt
