// A whole step of Top-k with quantized values, by the scheme "bounded".
//
// paropt_hpc/exchange/topk/ describes it, and has the reference.
#pragma once

#include "sparse_transport.hpp"

namespace paropt {

// The totals of the messages that a rank has made in one stage, added in the order of the ranges.
struct TopKTotals {
  DotProducts dots;
  double selected;
  double bytes;
};

// The stages of a step. Only a step with owners has the first one.
enum TopKStage { kToOwners, kToAll, kTopKStages };

struct TopKStep {
  // Local rank s of every node sends the entries [shares[s], shares[s + 1]), further ranks nothing.
  Bounds shares;
  bool by_nodes;     // else every rank counts as a node
  bool has_owners;   // else all messages are gathered
  bool sums;         // whether the step begins with the sum over the node, in shared memory
  Pieces gradient;   // the whole one if it `sums`, else the share of that sum
  void* residual;    // of this rank's share
  Pieces mean;       // of the whole vector; it may overlap the gradient
  std::size_t item;  // 4 or 8
  TopKRule rules[kTopKStages];
  TopKTotals* totals;  // results, one for each stage
  std::uint64_t seed;  // the message for owner r has seed + r
  Hint* hints;         // one for each node
  // Of the blocks of the whole vector, as in TopKRange; none without scales.
  const std::uint64_t *borders, *borders_end;
  double* mean_squares;     // of the blocks of this rank's share
  DotProducts* block_dots;  // null, or results for the same blocks
};

// Collective. Returns how many entries were not finite. Throws as sparse_allreduce does.
std::size_t topk_step(Lane& lane, LaneTransport& transport, const SparseKernels& kernels,
                      SparseWorkspace& workspace, TopKStep step);

}  // namespace paropt
