// As in few_bits.cu, a warp takes a row at a time and keeps it in registers. A step is two passes,
// whatever the number of neighbors: one publishes, and one decodes all messages and pulls.

#include <cfloat>
#include <type_traits>

#include "cuda/few_bits_rows.cuh"
#include "cuda_common.cuh"
#include "gossip.cuh"
#include "kernels/quantization/few_bits.hpp"

namespace paropt::cuda::gossip {
namespace {

using namespace few_bits_kernels;

template <class T>
__device__ __forceinline__ T or_zero(T x) {
  return key_of(x) < FloatBits<T>::kInfinity ? x : 0;
}

// A lane's entries of a row; those from n on are zero.
template <class T>
struct Row {
  T at[kEach];

  __device__ __forceinline__ Row(const T* vector, std::size_t row, std::size_t n) {
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k)
      at[k] = entry_of(row, k) < n ? vector[entry_of(row, k)] : 0;
  }

  __device__ __forceinline__ void store(T* vector, std::size_t row, std::size_t n) const {
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      if (entry_of(row, k) < n) vector[entry_of(row, k)] = at[k];
    }
  }
};

// ---- publish -----------------------------------------------------------------------------------

// Returns the new parameters.
template <class T>
__device__ __forceinline__ Row<T> extrapolate_row(Vectors<T> v, T momentum, std::size_t row) {
  constexpr auto kMinNormal = static_cast<T>(sizeof(T) == 4 ? FLT_MIN : DBL_MIN);
  Row<T> params(v.params, row, v.n);
  if (v.velocity == nullptr) return params;
  Row<T> velocity(v.velocity, row, v.n);
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    const T decayed = momentum * velocity.at[k];
    velocity.at[k] = key_of(decayed) < key_of(kMinNormal) ? 0 : decayed;
    params.at[k] += velocity.at[k];
  }
  velocity.store(v.velocity, row, v.n);
  params.store(v.params, row, v.n);
  return params;
}

template <class T>
__global__ void __launch_bounds__(kThreads) extrapolate_kernel(Vectors<T> v, T momentum) {
  for (std::size_t row = first_row(); row * kRow < v.n; row += row_step()) {
    extrapolate_row(v, momentum, row);
  }
}

template <int kBits, class T>
__global__ void __launch_bounds__(kThreads, 2)
    publish_kernel(Vectors<T> v, T momentum, T share, std::uint8_t* message, Count* counts) {
  unsigned nonfinite = 0, nans = 0;
  for (std::size_t row = first_row(); row * kRow < v.n; row += row_step()) {
    const Row<T> params = extrapolate_row(v, momentum, row);
    Row<T> own(v.own, row, v.n);
    [[maybe_unused]] float changes[kEach];
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      nonfinite += key_of(params.at[k]) >= FloatBits<T>::kInfinity;
      nans += key_of(params.at[k]) > FloatBits<T>::kInfinity;
      const T change = share * (params.at[k] - own.at[k]);
      if (kBits == 0) own.at[k] += or_zero(change);
      changes[k] = or_zero(static_cast<float>(change)) + 0.0f;  // 2 bits would send the sign of -0
    }
    if constexpr (kBits > 0) {
      write_row<kBits, Aligned>(
          changes, false, message + row * Layout<kBits>::kBytes,
          [&](unsigned k, float code, float scale) { own.at[k] += or_zero(code * scale); });
    }
    own.store(v.own, row, v.n);
  }
  if (nonfinite > 0) atomicAdd(&counts[0], Count{nonfinite});
  if (nans > 0) atomicAdd(&counts[1], Count{nans});
}

// ---- pull --------------------------------------------------------------------------------------

// Returns a neighbor's copy, after adding its message to it.
template <int kBits, class T>
__device__ __forceinline__ Row<T> update_copy(Neighbor neighbor, std::size_t row, std::size_t n) {
  Row<T> copy(static_cast<T*>(neighbor.copy), row, n);
  if constexpr (kBits > 0) {
    float changes[kEach];
    mean_of_rows<kBits, Aligned>(
        1, changes, [&](std::size_t) { return neighbor.message + row * Layout<kBits>::kBytes; });
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) copy.at[k] += or_zero(changes[k]);
    copy.store(static_cast<T*>(neighbor.copy), row, n);
  }
  return copy;
}

template <class T>
__device__ __forceinline__ void add_moves(Vectors<T> v, const Row<T>& moves, T retention,
                                          std::size_t row) {
  Row<T> params(v.params, row, v.n), velocity(v.velocity, row, v.n);
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    params.at[k] += moves.at[k];
    velocity.at[k] = or_zero(velocity.at[k] + retention * moves.at[k]);
  }
  params.store(v.params, row, v.n);
  velocity.store(v.velocity, row, v.n);
}

template <int kBits, class T>
__global__ void __launch_bounds__(kThreads, 2)
    pull_kernel(Vectors<T> v, T retention, const Neighbor* neighbors, std::size_t degree) {
  const bool sums = v.velocity != nullptr;  // of the moves alone, which then go to both vectors
  for (std::size_t row = first_row(); row * kRow < v.n; row += row_step()) {
    Row<T> own(v.own, row, v.n), total(v.params, row, sums ? 0 : v.n);
#pragma unroll 1
    for (std::size_t j = 0; j < degree; ++j) {
      const Neighbor neighbor = neighbors[j];
      const Row<T> copy = update_copy<kBits, T>(neighbor, row, v.n);
#pragma unroll
      for (unsigned k = 0; k < kEach; ++k) {
        const T move = static_cast<T>(neighbor.weight) * (copy.at[k] - own.at[k]);
        // Equal infinities cancel.
        total.at[k] += !sums || retention != 1 ? or_zero(move) : copy.at[k] == own.at[k] ? 0 : move;
      }
    }
    sums ? add_moves(v, total, retention, row) : total.store(v.params, row, v.n);
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    weighted_sum_kernel(Vectors<T> v, T own_weight, const Neighbor* neighbors, std::size_t degree) {
  for (std::size_t row = first_row(); row * kRow < v.n; row += row_step()) {
    Row<T> total(v.own, row, v.n);
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) total.at[k] *= own_weight;
#pragma unroll 1
    for (std::size_t j = 0; j < degree; ++j) {
      const Row<T> copy(static_cast<T*>(neighbors[j].copy), row, v.n);
      const auto weight = static_cast<T>(neighbors[j].weight);
#pragma unroll
      for (unsigned k = 0; k < kEach; ++k) total.at[k] += weight * copy.at[k];
    }
    total.store(v.params, row, v.n);
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads) keep_finite_kernel(T* values, std::size_t n) {
  for (std::size_t i = grid_thread(); i < n; i += grid_threads()) values[i] = or_zero(values[i]);
}

// ---- launchers ---------------------------------------------------------------------------------

unsigned grid_of(std::size_t n) { return grid_for(ceil_div(n, kRow * kWarps)); }

template <class F>
void with_bits_or_zero(int bits, F f) {
  bits == 0 ? f(std::integral_constant<int, 0>()) : few_bits::with_bits(bits, f);
}

}  // namespace

template <class T>
void extrapolate(Vectors<T> vectors, T momentum, cudaStream_t stream) {
  launch(extrapolate_kernel<T>, grid_of(vectors.n), stream, vectors, momentum);
}

template <class T>
void publish(Vectors<T> vectors, T momentum, T share, int bits, std::uint8_t* message, void* counts,
             cudaStream_t stream) {
  CUDA_CHECK(cudaMemsetAsync(counts, 0, 2 * sizeof(Count), stream));
  with_bits_or_zero(bits, [&](auto constant) {
    launch(publish_kernel<decltype(constant)::value, T>, grid_of(vectors.n), stream, vectors,
           momentum, share, message, counts);
  });
}

template <class T>
void pull(Vectors<T> vectors, int bits, const std::vector<Neighbor>& neighbors, T retention,
          void* workspace, cudaStream_t stream) {
  with_bits_or_zero(bits, [&](auto constant) {
    launch(pull_kernel<decltype(constant)::value, T>, grid_of(vectors.n), stream, vectors,
           retention, upload(neighbors, workspace, stream), neighbors.size());
  });
}

template <class T>
void weighted_sum(Vectors<T> vectors, T own_weight, const std::vector<Neighbor>& neighbors,
                  void* workspace, cudaStream_t stream) {
  launch(weighted_sum_kernel<T>, grid_of(vectors.n), stream, vectors, own_weight,
         upload(neighbors, workspace, stream), neighbors.size());
}

template <class T>
void keep_finite(T* values, std::size_t n, cudaStream_t stream) {
  launch(keep_finite_kernel<T>, grid_of(n), stream, values, n);
}

#define PAROPT_CUDA_GOSSIP(T)                                                                   \
  template void extrapolate(Vectors<T>, T, cudaStream_t);                                       \
  template void publish(Vectors<T>, T, T, int, std::uint8_t*, void*, cudaStream_t);             \
  template void pull(Vectors<T>, int, const std::vector<Neighbor>&, T, void*, cudaStream_t);    \
  template void weighted_sum(Vectors<T>, T, const std::vector<Neighbor>&, void*, cudaStream_t); \
  template void keep_finite(T*, std::size_t, cudaStream_t);
PAROPT_CUDA_GOSSIP(float)
PAROPT_CUDA_GOSSIP(double)

}  // namespace paropt::cuda::gossip
