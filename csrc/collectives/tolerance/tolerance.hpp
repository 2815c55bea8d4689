// The all-reduce with a tolerance. No entry of its result is off by more than rtol times the
// largest magnitude of the exact result in its block, and it keeps no state.
//
// 1. The nodes sum a sample of the blocks, which gives the widths of the codes (widths.hpp). What
//    must stay exact travels with the sample.
// 2. Slab by slab, the ranks of a node add exactly in shared memory, and each takes a stripe.
// 3. The ranks with the same stripe form a ring, which rounds (rounding_ring.hpp, with the codec of
//    kernels/tolerance). They then sum the rejected blocks exactly.
// 4. The ranks of a node copy the stripes from each other.
//
// Where ranks cannot share memory, each counts as a node.
#pragma once

#include "collectives/lane/lane.hpp"
#include "kernels/tolerance/tolerance.hpp"

namespace paropt::tolerance {

// The memory of one lane, at most 15 MB, or 22 MB if the ranks have threads. If nodes also have
// several ranks, their sum takes up to 1 MB more for each of the first 64 nodes.
struct Workspace {
  Buffer sample;
  Buffer node_sum;
  Buffer rejected;
  Buffer messages;
  Buffer verdicts;

  std::size_t bytes() const {
    return sample.bytes() + node_sum.bytes() + rejected.bytes() + messages.bytes() +
           verdicts.bytes();
  }
};

// The same on all ranks.
struct Reduction {
  Dtype dtype;  // float32 or float64
  Op op;        // sum or mean
  double rtol;
  // The bytes that may be rounded, in ascending order and not empty. Each range begins a block.
  Ranges rounded;
  const Kernels* kernels;
};

// For tests of any number of nodes, each of so many ranks: the blocks that the threads share in a
// segment of codes of this width, or 0 if a ring would not divide its segments.
std::size_t divided_segment(std::size_t blocks, std::size_t item, std::size_t nodes,
                            std::size_t ranks, std::size_t threads, int width);

// Collective over a lane of several nodes; throws as its collectives do. The vectors overlap only
// entry by entry, and are contiguous for a sum.
void allreduce(Lane& lane, Workspace& workspace, const Reduction& reduction, const Pieces& in,
               const Pieces& out);

}  // namespace paropt::tolerance
