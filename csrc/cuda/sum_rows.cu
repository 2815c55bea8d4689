// One pass reads every term once, where a kernel for each would also read and write the sum.

#include <type_traits>

#include "cuda_common.cuh"
#include "sum_rows.cuh"

namespace paropt::cuda {
namespace {

template <class T>
using Sum = std::conditional_t<sizeof(T) == 2, float, T>;

template <class T>
__device__ __forceinline__ Sum<T> widened(T x) {
  if constexpr (sizeof(T) == 2) {
    return to_float(x);
  } else {
    return x;
  }
}

template <class T>
__device__ __forceinline__ T narrowed(Sum<T> x) {
  if constexpr (sizeof(T) == 2) {
    return rounded<T>(x);
  } else {
    return x;
  }
}

template <class T>
__device__ __forceinline__ Vector<T> load_term(const T* own, Terms terms, unsigned term,
                                               std::size_t first, std::size_t n) {
  const char* row = terms.rows + (term - (term > terms.own)) * terms.stride;
  const T* entries = term == terms.own ? own : reinterpret_cast<const T*>(row);
  return load_vector(entries, first, n, vectors_fit(entries));
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    sum_rows_kernel(T* own, std::size_t n, Terms terms, unsigned divisor) {
  constexpr unsigned kEach = Vector<T>::kCount;
  for (std::size_t first = grid_thread() * kEach; first < n; first += grid_threads() * kEach) {
    unsigned term = terms.first;
    Vector<T> entries = load_term(own, terms, term, first, n);
    Sum<T> sums[kEach];
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i) sums[i] = widened(entries.at[i]);
    for (unsigned added = 1; added < terms.count; ++added) {
      term += terms.step;
      if (term >= terms.count) term -= terms.count;
      entries = load_term(own, terms, term, first, n);
#pragma unroll
      for (unsigned i = 0; i < kEach; ++i) sums[i] += widened(entries.at[i]);
    }
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i) {
      entries.at[i] = narrowed<T>(divisor == 1 ? sums[i] : sums[i] / static_cast<Sum<T>>(divisor));
    }
    store_vector(own, first, n, vectors_fit(own), entries);
  }
}

}  // namespace

template <class T>
void sum_rows(T* own, std::size_t n, Terms terms, unsigned divisor, cudaStream_t stream) {
  if (n == 0) return;
  const unsigned grid = grid_for(ceil_div(n, std::size_t{kThreads} * Vector<T>::kCount));
  launch(sum_rows_kernel<T>, grid, stream, own, n, terms, divisor);
}

template void sum_rows(float*, std::size_t, Terms, unsigned, cudaStream_t);
template void sum_rows(double*, std::size_t, Terms, unsigned, cudaStream_t);
template void sum_rows(Float16*, std::size_t, Terms, unsigned, cudaStream_t);
template void sum_rows(BFloat16*, std::size_t, Terms, unsigned, cudaStream_t);

}  // namespace paropt::cuda
