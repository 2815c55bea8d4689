// How a rank waits for another. It spins for about the duration of a message, then yields its core
// between polls, and sleeps between them only after nothing has moved for a while.
//
// MPI moves bytes only while it is called, often one fragment per call, and does not say whether it
// has. Only the duration of a poll tells. So each poll that has found work earns time awake. Since
// short fragments are hard to tell from idle polls, a long message also gets its own duration in
// advance.
#pragma once

#include <mpi.h>

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>

#include "errors.hpp"

namespace paropt {

using Clock = std::chrono::steady_clock;

inline double seconds_since(Clock::time_point start) {
  return std::chrono::duration<double>(Clock::now() - start).count();
}

// If ranks share cores, a rank that spins delays the rank that it waits for.
constexpr int kSpins = 2000;
constexpr int kSpinsSharedCores = 50;

// Seconds between two calls of Waiting::look.
constexpr double kLookSeconds = 0.005;

// Seconds awake after anything has moved. A background thread shares its core with the training.
constexpr double kAwake = 0.01;
constexpr double kAwakeInBackground = 3e-4;

// What a rank in a long wait shows to the others of its node; see shared/wait_status.hpp.
struct Heartbeat {
  std::atomic<int> peer;
  std::atomic<Clock::rep> time;

  void beat(int awaited, Clock::time_point now = Clock::now()) {
    peer = awaited, time = now.time_since_epoch().count();
  }
  bool is_within(double seconds) const {
    return seconds_since(Clock::time_point(Clock::duration(time))) < seconds;
  }
};

// The part of a wait that depends on the thread.
struct WaitPolicy {
  int spins = kSpins;  // polls of memory before the core is yielded
  double awake = kAwake;
  // A wait for memory probes this, if it is set: the other rank may first need a pending message.
  MPI_Comm probed = MPI_COMM_NULL;
  int unused_tag = 0;
  bool only_polls = false;  // `look` is called wherever the thread would yield or sleep
  // The rest may be null.
  const std::function<void()>* look = nullptr;  // throws where waiting has become pointless
  const std::atomic<int>* look_at_once = nullptr;
  Heartbeat* heartbeat = nullptr;
};

// The limits of a wait, and the time of all waits so far. One thread uses it at a time.
struct Waiting : WaitPolicy {
  double timeout = 0;    // seconds, without those in which the process was stopped; 0: none
  double seconds = 0;    // waited so far
  int peer = -1;         // the rank that the current or last wait is for; negative for any
  bool alone = true;     // no other thread ran when the core was last yielded
  bool crowded = false;  // the ranks of this node share cores, and there are other nodes
  Clock::time_point last_long_wait;
};

// All return false on the deadline. `bytes` are those of the message, which `test` asks MPI about.
bool wait_for(Waiting& waiting, MPI_Request* request, MPI_Status* status, std::size_t bytes);
bool wait_for(Waiting& waiting, const std::function<bool()>& test, std::size_t bytes);
bool wait_for(Waiting& waiting, const std::atomic<std::uint64_t>& flag, std::uint64_t at_least);

// Poll until `test` gives true, or until MPI has nothing to do.
bool make_progress(const std::function<bool()>& test);

}  // namespace paropt
