// A thread or a warp owns one column of an array, so it adds in the host's order without barriers.

#include "cuda_common.cuh"
#include "sketch.cuh"

namespace paropt::cuda {
namespace {

constexpr unsigned kLoads = 8;  // in flight per thread

// The last fold that begins at `entry` or before it, or else the first.
template <bool kByPlace>
__device__ __forceinline__ Fold fold_of(std::size_t entry, const Fold* folds, std::size_t count) {
  for (; count > 1; count -= count / 2) {
    const Fold* middle = folds + count / 2;
    if ((kByPlace ? middle->place : middle->chunk) <= entry) folds = middle;
  }
  return *folds;
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    add_chunks_kernel(const Fold* folds, std::size_t count, const T* vector, T* scratch,
                      std::size_t end) {
  for (std::size_t at = grid_thread(); at < end; at += grid_threads()) {
    const Fold fold = fold_of<false>(at, folds, count);
    T sum = 0;
    for (std::size_t i = at - fold.chunk; i < fold.size; i += kLoads * fold.length) {
      T terms[kLoads] = {};
#pragma unroll
      for (unsigned j = 0; j < kLoads; ++j) {
        if (i + j * fold.length < fold.size) terms[j] = vector[fold.first + i + j * fold.length];
      }
      for (const T term : terms) sum += term;
    }
    scratch[at] = sum;
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    subtract_halves_kernel(const Fold* folds, std::size_t count, T* scratch, T* results,
                           std::size_t end) {
  for (std::size_t at = grid_thread() / kWarp; at < end; at += grid_threads() / kWarp) {
    const Fold fold = fold_of<true>(at, folds, count);
    if (at < fold.place || at >= fold.place + fold.count) continue;
    // Lane l has the column's entries l, l + 32 and so on, which meet those of others only last.
    const std::size_t own = lane_number() * fold.count, step = kWarp * fold.count;
    T* const column = scratch + fold.chunk + (at - fold.place);
    std::size_t half = fold.length / 2;
    for (; half >= step; half /= 2) {
      for (std::size_t i = own; i < half; i += step) column[i] -= column[i + half];
    }
    T x = own < fold.length ? column[own] : 0;
    for (unsigned by = kWarp / 2; by > 0; by /= 2) {
      const T other = __shfl_xor_sync(kAllLanes, x, by);
      if (by * fold.count <= half) x -= other;
    }
    if (lane_number() == 0) results[at] = x;
  }
}

}  // namespace

template <class T>
void fold(const std::vector<Fold>& folds, const Fold* table, const T* vector, T* scratch,
          T* results, cudaStream_t stream) {
  if (folds.empty()) return;
  const std::size_t sums = folds.back().chunk + folds.back().length;
  const std::size_t places = folds.back().place + folds.back().count;
  launch(add_chunks_kernel<T>, grid_for(ceil_div(sums, kThreads)), stream, table, folds.size(),
         vector, scratch, sums);
  launch(subtract_halves_kernel<T>, grid_for(ceil_div(places, kWarps)), stream, table, folds.size(),
         scratch, results, places);
}

template void fold(const std::vector<Fold>&, const Fold*, const float*, float*, float*,
                   cudaStream_t);
template void fold(const std::vector<Fold>&, const Fold*, const double*, double*, double*,
                   cudaStream_t);

}  // namespace paropt::cuda
