// The exchange of gossip that tracks the gradients: the passes of kernels/gossip/tracking.hpp, and
// the messages between them. It is that of tracker.py in paropt_hpc/gossip, without overlap.
#pragma once

#include "kernels/gossip/gossip.hpp"
#include "neighbor_pipeline.hpp"

namespace paropt::gossip {

// A message ends with so many bytes, which the caller writes and reads.
constexpr std::size_t kTrailerBytes = 8;

// What all steps share. The caller owns the vectors and the messages.
struct TrackedPlan {
  const Kernels* kernels;
  Neighborhood neighborhood;
  Tracking state;
  Buffer workspace;

  // Bytes of the message of so many entries, without the trailer.
  std::size_t message_bytes(std::size_t entries) const;
};

// Collective, and throws, as run_pipeline(). The arguments are those of a TrackingPass.
void take_tracked_step(Lane& lane, const WaitTable& board, TrackedPlan& plan, Factors factors,
                       const Pieces* gradient, const Pieces& result);

}  // namespace paropt::gossip
