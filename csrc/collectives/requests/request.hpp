// A request: messages or a collective that have been started, and that any thread may wait for.
#pragma once

#include <atomic>
#include <exception>
#include <string>

#include "collectives/transport/waiting.hpp"

namespace paropt {

class Request {
 public:
  virtual ~Request() = default;

  // Advance it as far as possible without waiting; return whether it has ended, perhaps with an
  // error. A collective calls MPI only if `probed` is not null; see WaitPolicy.
  virtual bool poll(MPI_Comm probed) = 0;

  // Wait until it has ended. If Waiting::look throws, it stays open and may be awaited again.
  virtual void wait(Waiting& waiting) = 0;

  // What has not happened yet, as a clause of a message; for the thread that waits.
  virtual std::string fault() const = 0;

  // Whether neither MPI nor another rank can still use its buffers.
  virtual bool has_released_buffers() const = 0;

  bool has_ended() const { return ended_.load(std::memory_order_acquire); }
  std::exception_ptr error() const { return has_ended() ? error_ : nullptr; }

 protected:
  void end(std::exception_ptr error = nullptr) {
    error_ = std::move(error);
    ended_.store(true, std::memory_order_release);
  }

 private:
  std::atomic<bool> ended_{false};
  std::exception_ptr error_;
};

}  // namespace paropt
