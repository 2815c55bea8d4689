// The cores and the memory of simulated hosts, in place of three sources of csrc/collectives:
// fold.cpp, waiting.cpp and shared_segment.cpp. Sums and copies take time, but touch no data.
#pragma once

namespace simulated {

struct Costs {
  double memory_rate;  // bytes that a rank reads and writes per second
  double signal;       // seconds until other ranks see a raised flag
  double flag;         // seconds to read one
  double send;         // seconds of processor time for a message
};

// Every rank calls this first.
void start(const Costs& costs, int per_host);

// Let the time of this rank's work pass, and show its flags to the others.
void catch_up();

// A gigabyte for all ranks, which SimGrid does not copy.
char* buffer();

}  // namespace simulated
