// The messages of Top-k for a table of ranges, bitwise as paropt_hpc/kernels/topk_message.py.
//
// Each stage is one launch for all ranges. Both launchers return the bytes of their workspace, and
// do nothing else if that is null. The tables have at least one row; all their pointers are to
// device memory. A message is given by the address of its header, aligned to 8 bytes. Its units
// come before that: the scales of its blocks, or else one double if quantized values stand for
// such.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

#include "kernels/common/message_format.hpp"
#include "kernels/topk/topk_scales.hpp"

#ifndef __CUDACC_RTC__
#include <vector>
#endif

namespace paropt::cuda::ranges {

// The blocks of a range that have a scale each; null without scales. Their count + 1 borders are
// followed by the number of the block that begins at each multiple of kScaleBlock, and by `count`.
struct Blocks {
  const std::size_t* borders;
  std::size_t count;
};

// Plain values, of the type of the vector, are those of `TopK`: they take no overshoot or scales,
// and what is not selected stays in the residual, even if it is not finite.
struct Rule {
  ValueType values;
  double density, overshoot, push, weight;
};

struct Source {  // a range to encode
  const void* gradient;
  void* residual;
  std::size_t n, k;
  std::uint64_t seed;
  std::uint8_t* message;  // zeros, with room for a bitmap or raw indices, whichever is shorter
  Blocks blocks;
  double* mean_squares;
  DotProducts* block_dots;  // null, or results for each scaled block
};

struct Encoded {
  std::uint64_t k, index_bytes, codec, nonfinite;
  DotProducts dots;  // of the scaled range
};

struct Arrival {  // a message, whose size the caller has compared with these fields
  const std::uint8_t* message;
  void* dense;
  std::uint64_t n, k, index_bytes, codec, value_type;
  Blocks blocks;
};

#ifndef __CUDACC_RTC__
// Leaves an Encoded for each range at the start of the workspace.
template <class T>
std::size_t encode(const std::vector<Source>& table, Rule rule, void* workspace,
                   cudaStream_t stream);

// Add `scale` times each message to its range, in their order. Those of one range are consecutive,
// and the ranges disjoint. Leaves an int64 at the start of the workspace: -1, or the number of the
// first invalid message, and then nothing has been added. `nonfinite` is null, or a flag that is
// set for such a sum.
template <class T>
std::size_t add(const std::vector<Arrival>& table, double scale, unsigned* nonfinite,
                void* workspace, cudaStream_t stream);
#endif

}  // namespace paropt::cuda::ranges
