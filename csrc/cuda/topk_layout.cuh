// Where the parts of a message of Top-k are, for its encoder and its decoder.
#pragma once

#include "cuda/quantize_values.cuh"
#include "cuda/topk_ranges.cuh"
#include "kernels/topk/topk_scales.hpp"

namespace paropt::cuda::ranges {

__device__ inline std::size_t values_at(std::size_t index_bytes) {
  return kHeaderBytes + ceil_div(index_bytes, 8) * 8;
}

__device__ inline std::size_t message_bytes(std::size_t index_bytes, ValueType type,
                                            std::size_t k) {
  return values_at(index_bytes) + codes_at(type, k) + ceil_div(k * code_bits(type), 8);
}

// The last place in [first, end) of an ascending list whose entry is at most x; else `first`.
template <class U>
__device__ std::size_t last_up_to(const U* list, std::size_t first, std::size_t end,
                                  std::size_t x) {
  while (end - first > 1) {
    const std::size_t middle = (first + end) / 2;
    if (list[middle] <= x) {
      first = middle;
    } else {
      end = middle;
    }
  }
  return first;
}

// The scales before a message.
struct Scales {
  Blocks blocks;
  std::uint8_t* start;

  __device__ Scales(Blocks of, const std::uint8_t* message)
      : blocks(of), start(const_cast<std::uint8_t*>(message) - scales_bytes(of.count)) {}

  __device__ bool exist() const { return blocks.borders != nullptr; }
  __device__ Count* checksum() const { return reinterpret_cast<Count*>(start); }
  __device__ std::uint16_t* codes() const { return reinterpret_cast<std::uint16_t*>(start + 8); }
  __device__ double* only_unit() const { return reinterpret_cast<double*>(start); }  // without them

  // The first block of the kScaleBlock entries around a position, and then that of the next ones.
  __device__ const std::size_t* blocks_near(std::size_t position) const {
    return blocks.borders + blocks.count + 1 + position / kScaleBlock;
  }
  __device__ bool is_uniform(std::size_t position) const {
    return blocks_near(position)[1] - blocks_near(position)[0] == 1;
  }

  // There is a search only where an array ends.
  template <class T>
  __device__ T at(std::size_t position) const {
    const std::size_t* near = blocks_near(position);
    return scale_of<T>(codes()[last_up_to(blocks.borders, near[0], near[1], position)]);
  }

  // What a quantized value of 1 stands for.
  template <class T>
  __device__ T unit(std::size_t position) const {
    return exist() ? at<T>(position) : sizeof(T) == 8 ? static_cast<T>(*only_unit()) : T{1};
  }

  // The same for several positions, whose loads are under way together.
  template <class I, class T, unsigned kCount>
  __device__ __forceinline__ void units(const I (&positions)[kCount], T (&out)[kCount]) const {
    if (!exist()) {
#pragma unroll
      for (T& one : out) one = unit<T>(0);
      return;
    }
    std::size_t found[kCount], ends[kCount];
#pragma unroll
    for (unsigned j = 0; j < kCount; ++j) {
      found[j] = blocks_near(positions[j])[0];
      ends[j] = blocks_near(positions[j])[1];
    }
#pragma unroll
    for (unsigned j = 0; j < kCount; ++j)
      found[j] = last_up_to(blocks.borders, found[j], ends[j], positions[j]);
#pragma unroll
    for (unsigned j = 0; j < kCount; ++j) out[j] = scale_of<T>(codes()[found[j]]);
  }
};

}  // namespace paropt::cuda::ranges
