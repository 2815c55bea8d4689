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

// A lane's entries of a row. Those from n on are zero; without n, the vector has whole rows.
template <class T>
struct Row {
  T at[kEach] = {};

  Row() = default;
  __device__ __forceinline__ Row(const T* vector, std::size_t row) { load(vector, row, kRow); }
  __device__ __forceinline__ Row(const T* vector, std::size_t row, std::size_t n) {
    load(vector, row, size_of_row(row, n));
  }

  __device__ __forceinline__ void store(T* vector, std::size_t row) const {
    for_entries(kRow, [&](unsigned k) { vector[entry_of(row, k)] = at[k]; });
  }
  __device__ __forceinline__ void store(T* vector, std::size_t row, std::size_t n) const {
    for_entries(size_of_row(row, n), [&](unsigned k) { vector[entry_of(row, k)] = at[k]; });
  }

 private:
  __device__ __forceinline__ void load(const T* vector, std::size_t row, unsigned size) {
    for_entries(size, [&](unsigned k) { at[k] = vector[entry_of(row, k)]; });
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

// Returns a neighbor's reference vector, after adding its message to it.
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

// ---- tracking ----------------------------------------------------------------------------------

template <class T>
__device__ __forceinline__ T normal_or_zero(T x) {
  constexpr auto kMinNormal = static_cast<T>(sizeof(T) == 4 ? FLT_MIN : DBL_MIN);
  return key_of(x) < key_of(kMinNormal) ? 0 : or_zero(x);
}

// The record of a row's change, or with `second` that of its shifted gradient.
template <int kBits>
__device__ __forceinline__ std::uint8_t* record_of(Member of, std::size_t row, bool second) {
  return of.message + (2 * row + second) * Layout<kBits>::kBytes;
}

// With 0 bits, the same as a vector that is indexed like the state. The last row is not filled up.
template <class T>
__device__ __forceinline__ T* values_of(Member of, std::size_t row, bool second, std::size_t n) {
  const std::size_t left = n - row * kRow;
  return reinterpret_cast<T*>(of.message) + row * kRow + (second ? left < kRow ? left : kRow : 0);
}

template <int kBits, class T>
__device__ __forceinline__ Row<T> read_record(const Tracking<T>& v, Member from, std::size_t row,
                                              bool second) {
  if constexpr (kBits == 0) {
    return Row<T>(values_of<T>(from, row, second, v.n), row, v.n);
  } else {
    Row<T> values;
    float x[kEach];
    mean_of_rows<kBits, Aligned>(1, x,
                                 [&](std::size_t) { return record_of<kBits>(from, row, second); });
    if (!second) {
      for (unsigned k = 0; k < kEach; ++k) values.at[k] = or_zero(x[k]);
      return values;
    }
    const Sizes sizes(from.square, row);
    for (unsigned k = 0; k < kEach; ++k) values.at[k] = x[k] * sizes.of[k];
    const few_bits::Update update{static_cast<float>(v.rate), static_cast<float>(v.surge)};
    move_squares(x, sizes, update, row, from.square);
    return values;
  }
}

// Take in the changes of a row, and return what the mixing will add to the parameters.
template <int kBits, class T>
__device__ __forceinline__ Row<T> receive_changes(const Tracking<T>& v, const Member* members,
                                                  std::size_t count, std::size_t row) {
  const Row<T> own(static_cast<T*>(members[0].copy), row);
  Row<T> pulls;
#pragma unroll 1
  for (std::size_t j = 1; j < count; ++j) {
    const Member other = members[j];
    const auto weight = static_cast<T>(other.weight);
    const Row<T> change = read_record<kBits>(v, other, row, false);
    Row<T> copy(static_cast<T*>(other.copy), row);
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      pulls.at[k] += weight * ((copy.at[k] += change.at[k]) - own.at[k]);
    }
    copy.store(static_cast<T*>(other.copy), row);
  }
  const T pull = v.pull, momentum = v.momentum, inverse = v.inverse;
  Row<T> velocity(v.velocity, row), update(v.update, row), drift;
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    const T toward = or_zero(pull * pulls.at[k]);
    velocity.at[k] = normal_or_zero(momentum * (velocity.at[k] + toward));
    drift.at[k] = toward + velocity.at[k];
    update.at[k] = drift.at[k] - inverse * update.at[k];
  }
  velocity.store(v.velocity, row);
  update.store(v.update, row);
  return drift;
}

// Without a gradient, the last one stands in.
template <class T>
__device__ __forceinline__ Row<T> gradient_of(const Tracking<T>& v, std::size_t row) {
  Row<T> gradient(v.gradient ? v.gradient : v.smooth, row, v.n);
  if (v.gradient != nullptr && !v.may_lack) return gradient;
  for_entries(size_of_row(row, v.n), [&](unsigned k) {
    if (v.gradient != nullptr && gradient.at[k] == gradient.at[k]) return;
    gradient.at[k] = v.smooth[entry_of(row, k)] - v.offset[entry_of(row, k)];
  });
  return gradient;
}

// Take in the shifted gradients of a row, and return the gradient, which the result may replace.
template <int kBits, class T>
__device__ __forceinline__ Row<T> receive_gradients(const Tracking<T>& v, const Member* members,
                                                    std::size_t count, std::size_t row) {
  const Row<T> ours = read_record<kBits>(v, members[0], row, true);
  Row<T> moves;
#pragma unroll 1
  for (std::size_t j = 1; j < count; ++j) {
    const auto weight = static_cast<T>(members[j].weight);
    const Row<T> theirs = read_record<kBits>(v, members[j], row, true);
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k)
      moves.at[k] += or_zero(weight * (theirs.at[k] - ours.at[k]));
  }
  const T gain = v.gain, leak = v.leak, kept = v.smoothing, taken = 1 - v.smoothing;
  const Row<T> gradient = gradient_of(v, row);
  Row<T> offset(v.offset, row), smooth(v.smooth, row);
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    const T moved = offset.at[k] + gain * moves.at[k];
    smooth.at[k] = normal_or_zero(kept * smooth.at[k] + taken * (gradient.at[k] + moved));
    offset.at[k] = normal_or_zero(leak * moved);
  }
  offset.store(v.offset, row);
  smooth.store(v.smooth, row);
  smooth.store(v.result, row, v.n);
  return gradient;
}

template <int kBits, class T>
__device__ __forceinline__ void send_gradient(const Tracking<T>& v, Member own, std::size_t row,
                                              Row<T> shifted) {
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) shifted.at[k] += v.offset[entry_of(row, k)];
  if constexpr (kBits == 0) {
    shifted.store(values_of<T>(own, row, true, v.n), row, v.n);
  } else {
    float x[kEach];
    const Sizes sizes(own.square, row);
    for (unsigned k = 0; k < kEach; ++k) x[k] = static_cast<float>(shifted.at[k]) / sizes.of[k];
    write_row<kBits, Aligned>(x, true, record_of<kBits>(own, row, true),
                              [](unsigned, float, float) {});
  }
}

template <int kBits, class T>
__device__ __forceinline__ void send_change(const Tracking<T>& v, Member own, std::size_t row,
                                            Row<T> change) {
  Row<T> copy(static_cast<T*>(own.copy), row);
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) change.at[k] -= copy.at[k];
  if constexpr (kBits == 0) {
    for (unsigned k = 0; k < kEach; ++k) copy.at[k] += change.at[k] = or_zero(change.at[k]);
    change.store(values_of<T>(own, row, false, v.n), row, v.n);
  } else {
    float x[kEach];
    for (unsigned k = 0; k < kEach; ++k) x[k] = or_zero(static_cast<float>(change.at[k])) + 0.0f;
    write_row<kBits, Aligned>(
        x, false, record_of<kBits>(own, row, false),
        [&](unsigned k, float code, float scale) { copy.at[k] += or_zero(code * scale); });
  }
  copy.store(static_cast<T*>(own.copy), row);
}

// The stages of a row wait for each other, but their loads need not.
template <int kBits, class T>
__device__ __forceinline__ void prefetch_state(const Tracking<T>& v, const Member* members,
                                               std::size_t count, std::size_t row) {
  if (v.gradient && row < v.n / kRow) prefetch_row(v.gradient, row);
  prefetch_row(v.offset, row);
  if (v.result)
    prefetch_row(v.smooth, row), prefetch_row(v.velocity, row), prefetch_row(v.update, row);
#pragma unroll 1
  for (std::size_t j = 0; j < (v.result ? count : 1); ++j) {
    prefetch_row(static_cast<const T*>(members[j].copy), row);
    if constexpr (kBits > 0) {
      prefetch_row(members[j].square, row);
      if (v.result) prefetch(record_of<kBits>(members[j], row, false), 2 * Layout<kBits>::kBytes);
    }
  }
}

template <int kBits, class T>
__global__ void __launch_bounds__(kThreads, 2)
    track_kernel(Tracking<T> v, const Member* members, std::size_t count) {
  for (std::size_t row = first_row(); row * kRow < v.n; row += row_step()) {
    prefetch_state<kBits>(v, members, count, row);
    Row<T> params(v.at, row, v.sends ? v.n : 0);
    if (v.result) {
      const Row<T> drift = receive_changes<kBits>(v, members, count, row);
      for (unsigned k = 0; k < kEach; ++k) params.at[k] += drift.at[k];
    }
    if (v.sends) send_change<kBits>(v, members[0], row, params);
    const Row<T> gradient =
        v.result ? receive_gradients<kBits>(v, members, count, row) : gradient_of(v, row);
    if (v.sends) send_gradient<kBits>(v, members[0], row, gradient);
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads) settle_kernel(Vectors<T> v, T inverse) {
  for (std::size_t row = first_row(); row * kRow < v.n; row += row_step()) {
    Row<T> params(v.params, row, v.n), at(v.own, row, v.n), update(v.velocity, row, v.n);
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      const T step = or_zero(params.at[k] - at.at[k]);
      params.at[k] += inverse * step + update.at[k];
      update.at[k] = step;
    }
    params.store(v.params, row, v.n);
    update.store(v.velocity, row, v.n);
  }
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
void pull(Vectors<T> vectors, int bits, Table<Neighbor> neighbors, T retention,
          cudaStream_t stream) {
  with_bits_or_zero(bits, [&](auto constant) {
    launch(pull_kernel<decltype(constant)::value, T>, grid_of(vectors.n), stream, vectors,
           retention, neighbors.rows, neighbors.count);
  });
}

template <class T>
void track(Tracking<T> pass, int bits, Table<Member> members, cudaStream_t stream) {
  with_bits_or_zero(bits, [&](auto constant) {
    launch(track_kernel<decltype(constant)::value, T>, grid_of(pass.n), stream, pass, members.rows,
           members.count);
  });
}

template <class T>
void settle(Vectors<T> vectors, T inverse, cudaStream_t stream) {
  launch(settle_kernel<T>, grid_of(vectors.n), stream, vectors, inverse);
}

template <class T>
void weighted_sum(Vectors<T> vectors, T own_weight, Table<Neighbor> neighbors,
                  cudaStream_t stream) {
  launch(weighted_sum_kernel<T>, grid_of(vectors.n), stream, vectors, own_weight, neighbors.rows,
         neighbors.count);
}

template <class T>
void keep_finite(T* values, std::size_t n, cudaStream_t stream) {
  launch(keep_finite_kernel<T>, grid_of(n), stream, values, n);
}

#define PAROPT_CUDA_GOSSIP(T)                                                       \
  template void extrapolate(Vectors<T>, T, cudaStream_t);                           \
  template void publish(Vectors<T>, T, T, int, std::uint8_t*, void*, cudaStream_t); \
  template void pull(Vectors<T>, int, Table<Neighbor>, T, cudaStream_t);            \
  template void track(Tracking<T>, int, Table<Member>, cudaStream_t);               \
  template void settle(Vectors<T>, T, cudaStream_t);                                \
  template void weighted_sum(Vectors<T>, T, Table<Neighbor>, cudaStream_t);         \
  template void keep_finite(T*, std::size_t, cudaStream_t);
PAROPT_CUDA_GOSSIP(float)
PAROPT_CUDA_GOSSIP(double)

}  // namespace paropt::cuda::gossip
