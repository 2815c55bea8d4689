// topk.hpp for arrays on the GPU: the same results, bit for bit. All arrays and the workspace are
// on the device, and all work is in order on `stream`.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

namespace paropt::cuda {

// The array for the positions of the selected entries.
struct Indices {
  void* data;
  bool is_wide;  // 64 bits each, or else 32
};

// Bytes of workspace for topk; aligned to 256.
template <class T>
std::size_t topk_workspace(std::size_t n, std::size_t k);

// paropt::topk without its hint. It waits, and returns the number of infinite or NaN entries of
// acc. The usual case reads the vector once.
template <class T>
std::size_t topk(const T* gradient, T* residual, std::size_t n, std::size_t k, Indices indices,
                 T* values, void* workspace, cudaStream_t stream);

struct Reached {
  std::size_t k, nonfinite;
};

// paropt::count_at_least; `reached` waits for its counts, and paropt::take_at_least then lists the
// k entries. The workspace is that of topk for n and k = 0.
template <class T>
void count_at_least(const T* gradient, T* residual, std::size_t n, std::uint64_t bound,
                    void* workspace, cudaStream_t stream);
Reached reached(const void* workspace, cudaStream_t stream);
template <class T>
void take_at_least(const T* acc, T* clear, std::size_t n, std::uint64_t bound, std::size_t k,
                   Indices indices, T* values, void* workspace, cudaStream_t stream);

}  // namespace paropt::cuda
