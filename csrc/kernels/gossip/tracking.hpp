// The passes of gossip that tracks the gradients; see paropt_hpc/kernels/gradient_tracking.py.
//
// Entries are floats or doubles. No result depends on the number of threads.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/pieces.hpp"

namespace paropt::gossip {

// This rank or a neighbor.
struct Member {
  void* copy;
  std::uint16_t* square;  // unused with 0 bits
  std::uint8_t* message;
  double weight;
};

// Vectors of whole rows, which have `n` entries of `item` bytes and then zeros.
struct Tracking {
  std::size_t n, item;
  int bits;
  void *at, *offset, *smooth, *update, *velocity;
  std::vector<Member> members;  // this rank's comes first; a pass that receives needs another
};

struct Factors {
  double gain, pull, momentum, leak, smoothing, inverse, rate, surge;
};

// Over the entries [first, end), of which `first` begins a row.
struct TrackingPass {
  const Tracking& state;
  Factors factors;
  const Pieces* gradient;  // null: the last result stands in for it
  const Pieces* result;    // null: no messages are received. It may be the gradient.
  bool sends;
  std::size_t first, end;
};

void track(const TrackingPass& pass);

// Add the mixing to the parameters, which must be plain, and take back the delay of the smoothing.
void settle(const Pieces& params, std::size_t item, const void* at, void* update, double inverse);

}  // namespace paropt::gossip
