// The place of a thread, and sums over its warp and block. NVRTC compiles it: it has no host code.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>

#include "base/scalars.hpp"

// Threads per block. Experiments may set another power of two from 32 on.
#ifndef PAROPT_CUDA_BLOCK
#define PAROPT_CUDA_BLOCK 256
#endif

namespace paropt {

constexpr unsigned kThreads = PAROPT_CUDA_BLOCK, kWarp = 32, kWarps = kThreads / kWarp;
constexpr unsigned kAllLanes = 0xffffffff;

// Blocks on a multiprocessor, of a kernel that just fits so many for compute capability 9.0. For
// other GPUs the compiler needs a few more registers, and would spill them.
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ == 900
template <unsigned kBlocks>
constexpr unsigned kTightly = kBlocks;
#else
template <unsigned kBlocks>
constexpr unsigned kTightly = kBlocks - 1;
#endif

// The 64-bit integer type of CUDA's atomics.
using Count = unsigned long long;

template <class T>
__device__ __forceinline__ bool is_nonfinite(T x) {
  return key_of(x) >= FloatBits<T>::kInfinity;
}

// Set a flag, which may be null or in pinned memory, if any thread of the block has found
// something. All threads must call it.
__device__ __forceinline__ void raise_if(bool found, unsigned* flag) {
  if (__syncthreads_or(found) && threadIdx.x == 0 && flag != nullptr) atomicOr(flag, 1u);
}

__device__ __forceinline__ unsigned lane_number() { return threadIdx.x % kWarp; }
__device__ __forceinline__ unsigned warp_number() { return threadIdx.x / kWarp; }
__device__ __forceinline__ unsigned lanes_below() { return (1u << lane_number()) - 1; }
__device__ __forceinline__ std::size_t grid_thread() {
  return static_cast<std::size_t>(blockIdx.x) * kThreads + threadIdx.x;
}
__device__ __forceinline__ std::size_t grid_threads() {
  return static_cast<std::size_t>(gridDim.x) * kThreads;
}

// Let a warp begin to fetch bytes into the cache.
__device__ __forceinline__ void prefetch([[maybe_unused]] const void* first,
                                         [[maybe_unused]] unsigned bytes) {
#ifdef __CUDA_ARCH__
  constexpr unsigned kSector = 32;
#pragma unroll 2
  for (unsigned at = 0; at < bytes; at += kWarp * kSector) {
    const unsigned own = at + lane_number() * kSector;
    if (own < bytes)
      asm volatile("prefetch.global.L2 [%0];" ::"l"(static_cast<const char*>(first) + own));
  }
#endif
}

// Call use(i, fetch(i)) for i = first, first + step and so on below n, in this order. It fetches
// several at once, or the thread would wait for memory at every turn.
template <unsigned kAtOnce, class Fetch, class Use>
__device__ __forceinline__ void in_batches(unsigned first, unsigned step, unsigned n, Fetch fetch,
                                           Use use) {
#pragma unroll 1
  for (; first < n; first += kAtOnce * step) {
    decltype(fetch(0u)) items[kAtOnce];
#pragma unroll
    for (unsigned j = 0; j < kAtOnce; ++j)
      items[j] = fetch(first + j * step < n ? first + j * step : first);
#pragma unroll
    for (unsigned j = 0; j < kAtOnce; ++j) {
      if (first + j * step < n) use(first + j * step, items[j]);
    }
  }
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

template <class T>
__device__ __forceinline__ T warp_max(T x) {
  for (unsigned by = kWarp / 2; by > 0; by /= 2) {
    const T other = __shfl_xor_sync(kAllLanes, x, by);
    x = other > x ? other : x;
  }
  return x;
}

#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800  // one instruction in place of ten
__device__ __forceinline__ unsigned warp_sum(unsigned x) { return __reduce_add_sync(kAllLanes, x); }
__device__ __forceinline__ int warp_sum(int x) { return __reduce_add_sync(kAllLanes, x); }
__device__ __forceinline__ unsigned warp_max(unsigned x) { return __reduce_max_sync(kAllLanes, x); }
#endif

// The sum over the threads of the block below this one; `total` is that of all. All threads must
// call it; it synchronises them as __syncthreads does.
template <class T>
__device__ T block_sum_below(T x, T& total) {
  __shared__ T sums[kWarps];
  const T up_to = warp_sum_up_to(x);
  if (lane_number() == kWarp - 1) sums[warp_number()] = up_to;
  __syncthreads();
  T before = 0;
  total = 0;
  for (unsigned warp = 0; warp < kWarps; ++warp) {
    if (warp < warp_number()) before += sums[warp];
    total += sums[warp];
  }
  __syncthreads();  // the sums may be written again
  return before + up_to - x;
}

template <class T>
__device__ T block_sum(T x) {
  T total;
  block_sum_below(x, total);
  return total;
}

}  // namespace paropt
