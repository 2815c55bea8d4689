// The place of a thread, and sums over its warp. NVRTC compiles it too, so it has no host code.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>

// Threads per block. Experiments may set another power of two from 32 on.
#ifndef PAROPT_CUDA_BLOCK
#define PAROPT_CUDA_BLOCK 256
#endif

namespace paropt {

constexpr unsigned kThreads = PAROPT_CUDA_BLOCK, kWarp = 32, kWarps = kThreads / kWarp;
constexpr unsigned kAllLanes = 0xffffffff;

__device__ __forceinline__ unsigned lane_number() { return threadIdx.x % kWarp; }
__device__ __forceinline__ unsigned warp_number() { return threadIdx.x / kWarp; }
__device__ __forceinline__ unsigned lanes_below() { return (1u << lane_number()) - 1; }
__device__ __forceinline__ std::size_t grid_thread() {
  return static_cast<std::size_t>(blockIdx.x) * kThreads + threadIdx.x;
}
__device__ __forceinline__ std::size_t grid_threads() {
  return static_cast<std::size_t>(gridDim.x) * kThreads;
}

// The sum over this lane and those below.
template <class T>
__device__ __forceinline__ T warp_sum_up_to(T x) {
  for (unsigned by = 1; by < kWarp; by *= 2) {
    const T below = __shfl_up_sync(kAllLanes, x, by);
    if (lane_number() >= by) x += below;
  }
  return x;
}

template <class T>
__device__ __forceinline__ T warp_sum(T x) {
  for (unsigned by = kWarp / 2; by > 0; by /= 2) x += __shfl_xor_sync(kAllLanes, x, by);
  return x;
}

}  // namespace paropt
