// A cluster in one process, in place of MPI, shared_segment.cpp and the polling of waiting.cpp.
//
// Each rank is a thread. Only one runs at a time, and a seeded scheduler picks the next, so a run
// can be repeated and a deadlock is found at once. ThreadSanitizer sees neither the scheduler nor
// the messages: only the atomics of the collectives order their accesses, as on a processor with
// weak memory ordering.
//
// There is no clock. A wait for a flag that has a timeout fails if it would block.
#pragma once

#include <functional>
#include <string>
#include <vector>

namespace simulated {

struct Cluster {
  std::vector<std::vector<int>> nodes;  // their ranks
  unsigned seed = 0;
  int eager_bytes = 0;  // shorter sends are buffered; the others are read when they are received
  bool shared_cores = false;
  // A rank stops for good at this switch point after start(). All waits must then lead to it.
  int freeze_at = -1;
};

// Of one rank, which may read and change it.
struct Process {
  std::string doing;       // for the report of a failure
  int failing_copies = 0;  // percent of its single copies
  long copies = 0;         // single copies that it has tried
  long flags = 0;          // that it has awaited
};

// Run all ranks to their end.
void run(const Cluster& cluster, const std::function<void(int rank, int node)>& program);

// The rest is for the ranks.
Process& process();
// Collective over the node: the setup has ended.
void start();
[[noreturn]] void fail(const std::string& fault);

}  // namespace simulated
