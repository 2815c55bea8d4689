// reduce.hpp for arrays on the GPU: the same sums, bit for bit. T is float or double.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

#include "kernels/sparse_allreduce/reduce.hpp"

namespace paropt::cuda {

// out[i] += in[i] for i < n, in order on `stream`. The arrays do not overlap, or are the same.
template <class T>
void add(T* out, const T* in, std::size_t n, cudaStream_t stream);

// values[i] /= divisor for i < n, in order on `stream`.
template <class T>
void divide(T* values, T divisor, std::size_t n, cudaStream_t stream);

// Bytes of workspace for scatter_add; aligned to 8.
constexpr std::size_t kScatterWorkspace = 8;

// dense[indices[i]] += scale * values[i] for i < k, in order on `stream`. Unlike on the CPU the
// indices must be strictly ascending, so that no two threads add to the same entry. If they are
// not, or if one is not below n, nothing is written and check_scatter throws. Null `values` set the
// entries to 0.
template <class T, class I>
void scatter_add(T* dense, std::size_t n, const I* indices, const T* values, std::size_t k, T scale,
                 void* workspace, cudaStream_t stream);

// Wait for the last sum with this workspace; throw std::invalid_argument if it was refused.
void check_scatter(const void* workspace, cudaStream_t stream);

}  // namespace paropt::cuda
