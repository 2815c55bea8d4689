// Sums of dense and of sparse vectors. A separate kernel checks the indices. The kernels that write
// read its result, so that the host need not wait in between.

#include "cuda_common.cuh"
#include "reduce.cuh"

namespace paropt::cuda {
namespace {

constexpr unsigned kVectors = 4;  // loads in flight per thread
constexpr Count kNone = ~Count{0};

// ---- kernels -----------------------------------------------------------------------------------

template <class T>
__global__ void __launch_bounds__(kThreads) add_kernel(T* out, const T* in, std::size_t n) {
  constexpr unsigned kEach = Vector<T>::kCount;
  const bool aligned = vectors_fit(out) && vectors_fit(in);
  const std::size_t stride = grid_threads() * kEach;
  for (std::size_t start = grid_thread() * kEach; start < n; start += kVectors * stride) {
    Vector<T> sums[kVectors], addends[kVectors];
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      sums[v] = load_vector(out, start + v * stride, n, aligned);
      addends[v] = load_vector(in, start + v * stride, n, aligned);
    }
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      for (unsigned i = 0; i < kEach; ++i) sums[v].at[i] += addends[v].at[i];
      store_vector(out, start + v * stride, n, aligned, sums[v]);
    }
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads) divide_kernel(T* values, T divisor, std::size_t n) {
  constexpr unsigned kEach = Vector<T>::kCount;
  const bool aligned = vectors_fit(values);
  const std::size_t stride = grid_threads() * kEach;
  for (std::size_t start = grid_thread() * kEach; start < n; start += kVectors * stride) {
    Vector<T> parts[kVectors];
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      parts[v] = load_vector(values, start + v * stride, n, aligned);
    }
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      if (start + v * stride >= n) break;
      for (T& x : parts[v].at) x /= divisor;
      store_vector(values, start + v * stride, n, aligned, parts[v]);
    }
  }
}

// Write to *bad the first entry whose index does not ascend or is not below n.
template <class I>
__global__ void __launch_bounds__(kThreads)
    check_kernel(const I* indices, std::size_t k, std::size_t n, Count* bad) {
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    const bool rises = i == 0 || indices[i - 1] < indices[i];
    if (!rises || indices[i] >= n) atomicMin(bad, Count{i});
  }
}

template <class T, class I>
__global__ void __launch_bounds__(kThreads)
    scatter_kernel(T* dense, const I* indices, const T* values, std::size_t k, T scale,
                   const Count* bad) {
  if (*bad != kNone) return;
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    T& entry = dense[indices[i]];
    entry = values ? entry + scale * values[i] : T{0};
  }
}

}  // namespace

// ---- launchers ---------------------------------------------------------------------------------

template <class T>
void add(T* out, const T* in, std::size_t n, cudaStream_t stream) {
  if (n == 0) return;
  const std::size_t each = std::size_t{kThreads} * kVectors * Vector<T>::kCount;
  launch(add_kernel<T>, grid_for(ceil_div(n, each)), stream, out, in, n);
}

template <class T>
void divide(T* values, T divisor, std::size_t n, cudaStream_t stream) {
  if (n == 0) return;
  const std::size_t each = std::size_t{kThreads} * kVectors * Vector<T>::kCount;
  launch(divide_kernel<T>, grid_for(ceil_div(n, each)), stream, values, divisor, n);
}

template <class T, class I>
void scatter_add(T* dense, std::size_t n, const I* indices, const T* values, std::size_t k, T scale,
                 void* workspace, cudaStream_t stream) {
  auto* const bad = static_cast<Count*>(workspace);
  CUDA_CHECK(cudaMemsetAsync(bad, 0xff, kScatterWorkspace, stream));  // kNone
  if (k == 0) return;
  const unsigned grid = grid_for(ceil_div(k, kThreads));
  launch(check_kernel<I>, grid, stream, indices, k, n, bad);
  launch(scatter_kernel<T, I>, grid, stream, dense, indices, values, k, scale, bad);
}

void check_scatter(const void* workspace, cudaStream_t stream) {
  const Count bad = fetch(static_cast<const Count*>(workspace), stream);
  if (bad == kNone) return;
  throw std::invalid_argument(
      "indices must be strictly ascending and below the length of dense; on the GPU an index "
      "may not occur twice; entry " +
      std::to_string(bad) + " breaks the order");
}

#define PAROPT_CUDA_SCATTER(T, I)                                                       \
  template void scatter_add(T*, std::size_t, const I*, const T*, std::size_t, T, void*, \
                            cudaStream_t);
#define PAROPT_CUDA_REDUCE(T)                                 \
  template void add(T*, const T*, std::size_t, cudaStream_t); \
  template void divide(T*, T, std::size_t, cudaStream_t);     \
  PAROPT_CUDA_SCATTER(T, std::uint32_t)                       \
  PAROPT_CUDA_SCATTER(T, std::uint64_t)
PAROPT_CUDA_REDUCE(float)
PAROPT_CUDA_REDUCE(double)

}  // namespace paropt::cuda
