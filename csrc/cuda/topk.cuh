// topk.hpp for arrays on the GPU: the same results, bit for bit.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

namespace paropt::cuda {

// Bytes of workspace for topk; aligned to 256.
template <class T, class I>
std::size_t topk_workspace(std::size_t n, std::size_t k);

// paropt::topk without its hint, in order on `stream`: returns at once. All arrays and the
// workspace are on the device. The usual case reads the vector once.
template <class T, class I>
void topk(const T* gradient, T* residual, std::size_t n, std::size_t k, I* indices, T* values,
          void* workspace, cudaStream_t stream);

// Number of infinite or NaN entries of acc in the last topk with this workspace. Waits for it.
std::size_t topk_nonfinite(const void* workspace, cudaStream_t stream);

// paropt::count_at_least; reach_found waits for the number k of entries that it found.
// paropt::take_at_least then lists them. The workspace is that of topk for n and k = 0.
template <class T, class I>
void count_at_least(const T* gradient, T* residual, std::size_t n, std::uint64_t bound,
                    void* workspace, cudaStream_t stream);
std::size_t reach_found(const void* workspace, cudaStream_t stream);
template <class T, class I>
void take_at_least(const T* acc, T* clear, std::size_t n, std::uint64_t bound, std::size_t k,
                   I* indices, T* values, void* workspace, cudaStream_t stream);

// Where in the workspace the 64 bits are that topk_nonfinite and reach_found wait for.
constexpr std::size_t kNonfiniteAt = 0, kFoundAt = 24;

}  // namespace paropt::cuda
