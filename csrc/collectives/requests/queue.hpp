// The started collectives of a lane, which run one after the other in the order of their starts.
//
// MPI advances nothing unless it is called, so a progress thread runs them while the caller
// computes. But waking a thread takes longer than a short collective. So whoever waits for one runs
// it itself. A collective runs on a fiber that pauses in long waits. There a caller takes it over
// from the thread, and gives it back if a signal handler raises.
//
// A poll runs the fiber too, up to its next wait. The thread goes on between polls, unless they
// follow each other so closely that both would only compete for the core.
#pragma once

#include <unistd.h>

#include <condition_variable>
#include <deque>
#include <memory>
#include <mutex>
#include <optional>
#include <thread>
#include <vector>

#include "base/float_mode.hpp"
#include "collectives/transport/counts.hpp"
#include "fiber.hpp"
#include "request.hpp"

namespace paropt {

class Queue;

// Let the progress threads that start from now on use these cores, and not those of their creator.
void set_progress_cores(std::vector<int> cores);

// The request of a collective. Its timeout is that of the lane, and ends it with an error. It
// computes in the floating-point mode of the thread that has made it.
class Job : public Request {
 public:
  bool poll(MPI_Comm probed) final;
  void wait(Waiting& waiting) final;
  bool has_released_buffers() const final;

  // Bytes through MPI, once it has ended.
  std::uint64_t sent = 0, received = 0;

 private:
  friend class Queue;
  virtual void run() = 0;

  Queue* queue_ = nullptr;
  const FloatMode float_mode_ = float_mode();
  std::atomic<Clock::time_point> last_poll_{};
  std::atomic<int> close_polls_{0};  // in a row
};

class Queue {
 public:
  // The jobs wait by `of_lane`. On the thread they do so in the given manner.
  Queue(Waiting& of_lane, const WaitPolicy& of_thread);
  ~Queue();

  // Waits for nothing. The first call starts the thread.
  void start(std::shared_ptr<Job> job);

  // Run all jobs, and end the thread. If `cancel`, those that have to wait end as on a timeout.
  void stop(bool cancel);

  bool was_used() const { return fiber_.has_value(); }

 private:
  friend class Job;

  void wait(const Job& job, const WaitPolicy& manner);
  void poll(Job& job, MPI_Comm probed);
  void claim_for_polls(bool claimed);
  bool run_next(const WaitPolicy& manner);
  void run_on_fiber();
  void run_on_thread();
  bool await_unattended_job();
  bool is_unattended() const { return !jobs_.empty() && callers_ == 0; }
  void wake_thread();

  Waiting& of_lane_;
  WaitPolicy of_thread_;
  std::function<void()> pause_;
  std::atomic<int> callers_{0};      // that wait; the thread leaves the jobs to them
  std::atomic<bool> polled_{false};  // in a loop, since the last tick; it counts as a caller
  std::atomic<bool> cancelled_{false};
  // The thread takes that of the last start: the program may give memory of a GPU to MPI itself.
  std::atomic<void*> gpu_context_{nullptr};

  std::timed_mutex running_;  // held to resume the fiber, and for the next members
  std::optional<Fiber> fiber_;
  Job* current_ = nullptr;  // has begun, and not ended
  std::exception_ptr error_;

  std::mutex mutex_;  // for the rest
  std::condition_variable changed_;
  std::deque<std::shared_ptr<Job>> jobs_;
  std::uint64_t ended_ = 0;
  int eager_starts_ = 0;
  bool thread_sleeps_ = false;
  bool stopping_ = false;
  std::thread thread_;
  pid_t process_ = getpid();
};

}  // namespace paropt
