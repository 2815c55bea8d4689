// Reductions in the background: a queue of jobs, and a thread that runs them.
//
// A thread is needed because MPI libraries advance a non-blocking collective only during MPI calls.
// Jobs run one after the other in the order of start(), which must be the same on all ranks. The
// thread and its caller call MPI at the same time, which requires MPI_THREAD_MULTIPLE.
#pragma once

#include <condition_variable>
#include <cstddef>
#include <deque>
#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>

#include "collectives/transport/waiting.hpp"

namespace paropt {

class Job {
 public:
  explicit Job(std::function<std::size_t()> work) : work_(std::move(work)) {}

  void run() {
    std::exception_ptr error;
    try {
      result_ = work_();
      work_ = nullptr;  // releases the lane that it keeps alive
    } catch (...) {
      error = std::current_exception();
    }
    const std::lock_guard<std::mutex> lock(mutex_);
    error_ = error;
    done_ = true;
    ended_.notify_all();
  }

  bool done() {
    const std::lock_guard<std::mutex> lock(mutex_);
    return done_;
  }

  bool failed() {
    const std::lock_guard<std::mutex> lock(mutex_);
    return error_ != nullptr;
  }

  // Wait until the work is done and return its result; every call rethrows its exception. Meanwhile
  // `look`, which must not be empty, is called now and then; it may throw.
  std::size_t wait(const std::function<void()>& look) {
    std::unique_lock<std::mutex> lock(mutex_);
    const auto pause = std::chrono::duration<double>(kLookSeconds);
    while (!ended_.wait_for(lock, pause, [&] { return done_; })) {
      lock.unlock();
      look();
      lock.lock();
    }
    if (error_) std::rethrow_exception(error_);
    return result_;
  }

 private:
  std::function<std::size_t()> work_;
  std::size_t result_ = 0;
  std::mutex mutex_;
  std::condition_variable ended_;
  std::exception_ptr error_;
  bool done_ = false;
};

class ProgressThread {
 public:
  ProgressThread() : thread_([this] { loop(); }) {}
  // Waits until all queued jobs have run (their waits have deadlines).
  ~ProgressThread() { stop(); }

  std::shared_ptr<Job> start(std::function<std::size_t()> work) {
    auto job = std::make_shared<Job>(std::move(work));
    const std::lock_guard<std::mutex> lock(mutex_);
    jobs_.push_back(job);
    arrived_.notify_one();
    return job;
  }

  void stop() {
    {
      const std::lock_guard<std::mutex> lock(mutex_);
      stopping_ = true;
      arrived_.notify_one();
    }
    if (thread_.joinable()) thread_.join();
  }

 private:
  void loop() {
    for (;;) {
      std::shared_ptr<Job> job;
      {
        std::unique_lock<std::mutex> lock(mutex_);
        arrived_.wait(lock, [&] { return stopping_ || !jobs_.empty(); });
        if (jobs_.empty()) return;
        job = std::move(jobs_.front());
        jobs_.pop_front();
      }
      job->run();
    }
  }

  std::mutex mutex_;
  std::condition_variable arrived_;
  std::deque<std::shared_ptr<Job>> jobs_;
  bool stopping_ = false;
  std::thread thread_;  // last, since it uses the members above
};

}  // namespace paropt
