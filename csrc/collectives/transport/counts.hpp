// What the collectives of one thread have done: for the traffic of a communicator, and to count
// the work on more ranks than can be timed.
#pragma once

#include <cstdint>

namespace paropt {

struct Counts {
  std::uint64_t sent = 0;  // bytes, through MPI
  std::uint64_t received = 0;
  std::uint64_t messages = 0;  // sent
  std::uint64_t rounds = 0;    // latencies of messages, one after the other
  std::uint64_t touched = 0;   // bytes that sums and copies have read and written
};

// A fiber may go on in another thread, so the compiler must not reuse the result of a call.
__attribute__((noinline)) inline Counts& counts() {
  asm volatile("");
  thread_local Counts of_thread;
  return of_thread;
}

}  // namespace paropt
