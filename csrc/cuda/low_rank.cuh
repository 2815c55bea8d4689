// kernels/low_rank/low_rank.hpp on a GPU, with bitwise identical results.
//
// NVRTC compiles no host code, so paropt_hpc/torch/compression/cuda/codec.py puts the kernels in
// order, for both compilers. Each takes one struct, and covers all matrices or records of a chunk.
#pragma once

#include <cuda_runtime.h>

#include <string>

namespace paropt::cuda {

struct NamedLaunch {
  std::string name;
  unsigned blocks;
  std::string argument;  // the bytes of the struct
  cudaStream_t stream;
};

// Return whether the kernel is one of low_rank.cu, or of low_rank_messages.cu.
bool launch_on_matrices(const NamedLaunch& call);
bool launch_on_messages(const NamedLaunch& call);

}  // namespace paropt::cuda
