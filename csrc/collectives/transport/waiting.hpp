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
#include <stdexcept>

namespace paropt {

// Python sees paropt_hpc.errors.CollectiveTimeout.
struct TimedOut : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// Python sees paropt_hpc.errors.CollectiveMismatch.
struct Mismatch : std::runtime_error {
  using std::runtime_error::runtime_error;
};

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

// The limits of a wait, and the time of all waits so far. One per thread that waits.
struct Waiting {
  double timeout = 0;  // seconds; 0: none
  int spins = kSpins;  // polls of memory before the core is yielded
  double awake = kAwake;
  double seconds = 0;                  // waited so far
  int peer = -1;                       // the rank whose message is awaited now, if there is one
  bool alone = true;                   // no other thread ran when the core was last yielded
  std::atomic<bool> cancelled{false};  // set by another thread: the wait ends as on a timeout
  std::function<void()> look;          // throws where waiting has become pointless; may be empty
  // A wait for memory probes this, if it is set: the other rank may first need a pending message.
  MPI_Comm probed = MPI_COMM_NULL;
};

// Both return false on the deadline.
bool wait_for(Waiting& waiting, MPI_Request* request, MPI_Status* status, std::size_t bytes);
bool wait_for(Waiting& waiting, const std::atomic<std::uint64_t>& flag, std::uint64_t at_least);

// Poll until the request is complete, which gives true, or until MPI has nothing to do. The request
// stays active, so that its owner gets the status or the error.
bool make_progress(MPI_Request request);

}  // namespace paropt
