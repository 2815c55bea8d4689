// The request of messages that MPI has been given.
#pragma once

#include <condition_variable>
#include <mutex>
#include <vector>

#include "collectives/shared/wait_status.hpp"
#include "collectives/transport/channel.hpp"
#include "request.hpp"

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

// Post a buffer of any length as a single message, so that messages of one tag keep their order.
Transfer post_whole(const Channel& channel, bool sends, int peer, int tag, char* data,
                    std::size_t bytes);

class Messages final : public Request {
 public:
  Messages(Transfer only, const WaitTable& board);
  Messages(std::vector<Transfer> several, const WaitTable& board);

  bool test();
  bool poll(MPI_Comm) override { return test(); }
  // Throws TimedOut if no transfer ends within the timeout.
  void wait(Waiting& waiting) override;
  std::string fault() const override;
  bool has_released_buffers() const override;

  // Move what can be moved now; return whether it has ended.
  bool advance();
  // Beside the training, which may need this core: until the end, or until the bell has rung.
  void advance_until(Doorbell& bell, double interval);

  // Of the first constructor.
  Transfer& only() { return only_; }

 private:
  Transfer only_;  // saves a short message an allocation
  std::vector<Transfer> several_;
  std::atomic<Transfer*> next_;  // the first that has not ended, or else the last
  Transfer* last_;
  std::atomic<bool> testing_{false};  // MPI forbids two threads to test one request
  const WaitTable& board_;
};

}  // namespace paropt
