// Messages to and from any ranks that are all posted at once.
#pragma once

#include <condition_variable>
#include <deque>
#include <mutex>

#include "channel.hpp"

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

// A buffer travels in pieces of `piece` bytes. The last one is shorter, if need be empty, so that
// the receiver notices any other length than it expects.
class Batch {
 public:
  Batch(MPI_Comm comm, std::size_t piece, int tag = kCollectiveTag)
      : comm_(comm), piece_(piece), tag_(tag) {
    counts().rounds += 1;
  }

  void send(int to, const char* data, std::size_t bytes) {
    for (std::size_t at = 0; at <= bytes; at += piece_) {
      transfers_.emplace_back().send(comm_, to, tag_, data + at, std::min(piece_, bytes - at));
    }
  }

  void receive(int from, char* data, std::size_t bytes) {
    for (std::size_t at = 0; at <= bytes; at += piece_) {
      transfers_.emplace_back().receive(comm_, from, tag_, data + at, std::min(piece_, bytes - at));
    }
  }

  void wait(Waiting& waiting) {
    for (Transfer& transfer : transfers_) transfer.wait(waiting);
  }

  // Move what can be moved now; return whether wait() would return at once.
  bool advance() {
    while (ended_ < transfers_.size() && make_progress(transfers_[ended_].request())) ++ended_;
    return ended_ == transfers_.size();
  }

  // Beside the training, which may need this core: until the end, or until the bell has rung.
  void advance_until(Doorbell& bell, double interval) {
    while (!advance() && !bell.wait(interval)) {
    }
  }

 private:
  MPI_Comm comm_;
  std::size_t piece_;
  int tag_;
  std::deque<Transfer> transfers_;
  std::size_t ended_ = 0;
};

}  // namespace paropt
