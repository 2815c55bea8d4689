// A whole step of gossip: the kernels of kernels/gossip, and the messages between their passes.
//
// The methods are those of dense.py and quantized.py in paropt_hpc/gossip.
#pragma once

#include <memory>

#include "collectives/requests/messages.hpp"
#include "kernels/gossip/gossip.hpp"
#include "neighbor_pipeline.hpp"

namespace paropt::gossip {

// What all steps share. The caller owns the reference vectors and the messages.
struct Plan {
  const Kernels* kernels;
  std::size_t n, item;              // of float or double
  std::vector<Neighborhood> steps;  // of a period
  int bits;
  double share, momentum, retention;
  // Of this rank, and then of its sources; none for exact messages of the same step. A message ends
  // with a Nonfinite. With 0 bits, which needs overlap, it begins with the reference vector itself.
  std::vector<char*> copies, messages;
  std::vector<std::size_t> ends;  // with overlap: of the entries that travel together
  int tag;                        // of overlapped messages
  Buffer workspace;

  // Bytes of the message of so many entries, without the Nonfinite.
  std::size_t message_bytes(std::size_t entries) const;
};

struct Arguments {
  Pieces params;
  char* velocity;    // may be null; without reference vectors, the step is then that of Lane::mix
  std::size_t step;  // in the period
  std::vector<Messages*> pending;  // what the step before has posted, or nothing
};

struct Outcome {
  std::vector<Nonfinite> nonfinite;  // of this rank and its sources, if messages have brought any
  std::vector<std::shared_ptr<Messages>> posted;
};

// Collective, and throws, as run_pipeline().
Outcome take_step(Lane& lane, const WaitTable& board, Plan& plan, const Arguments& arguments);

}  // namespace paropt::gossip
