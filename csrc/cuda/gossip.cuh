// kernels/gossip/gossip.hpp for arrays on the GPU: the same results, bit for bit, in order on
// `stream`. T is float or double, and messages are aligned to 4 bytes.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

namespace paropt::cuda::gossip {

// A list in the memory of the GPU.
template <class Row>
struct Table {
  const Row* rows;
  std::size_t count;
};

struct Neighbor {
  void* copy;
  const std::uint8_t* message;  // unless there are 0 bits
  double weight;
};

// A rank's vectors of n entries. The velocity may be null. `own` may be `params` in a weighted sum,
// and in a pull with a velocity.
template <class T>
struct Vectors {
  T *params, *own, *velocity;
  std::size_t n;
};

template <class T>
void extrapolate(Vectors<T> vectors, T momentum, cudaStream_t stream);

// `counts` gets two 64-bit numbers: the parameters that are not finite, and the NaNs among them.
template <class T>
void publish(Vectors<T> vectors, T momentum, T share, int bits, std::uint8_t* message, void* counts,
             cudaStream_t stream);

template <class T>
void pull(Vectors<T> vectors, int bits, Table<Neighbor> neighbors, T retention,
          cudaStream_t stream);

// The arguments of kernels/gossip/tracking.hpp.
struct Member {
  void* copy;
  std::uint16_t* square;
  std::uint8_t* message;
  double weight;
};

template <class T>
struct Tracking {
  T *at, *offset, *smooth, *update, *velocity;
  const T* gradient;
  T* result;
  std::size_t n;
  double gain, pull, momentum, leak, smoothing, inverse, rate, surge;
  bool sends;
  bool may_lack;  // then an entry of the gradient that is NaN counts as if there were no gradient
};

template <class T>
void track(Tracking<T> pass, int bits, Table<Member> members, cudaStream_t stream);

// `own` is where the gradient was computed, and `velocity` the update.
template <class T>
void settle(Vectors<T> vectors, T inverse, cudaStream_t stream);

// params = own_weight * own + the weighted reference vectors of the neighbors, added in their
// order.
template <class T>
void weighted_sum(Vectors<T> vectors, T own_weight, Table<Neighbor> neighbors, cudaStream_t stream);

// Set infinities and NaNs to 0.
template <class T>
void keep_finite(T* values, std::size_t n, cudaStream_t stream);

}  // namespace paropt::cuda::gossip
