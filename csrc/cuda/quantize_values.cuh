// Decoding of single values, for the kernels that read them; see docs/reference/message-format.md.
#pragma once

#include "cuda/cuda_common.cuh"
#include "kernels/quantization/quantize_scalars.hpp"

namespace paropt::cuda {

constexpr unsigned kGroup = kValueGroup;

// The codes of `count` values follow their scales.
PAROPT_HOST_DEVICE inline std::size_t codes_at(ValueType type, std::size_t count) {
  return type < ValueType::int8 ? 0 : ceil_div(count, kGroup) * sizeof(float);
}

// Encoded values of any type.
struct Values {
  ValueType type;
  const std::uint8_t* data;
  std::size_t count;

  PAROPT_HOST_DEVICE const std::uint8_t* codes() const { return data + codes_at(type, count); }
};

__device__ __forceinline__ float int8_value(unsigned code, float scale) {
  return static_cast<float>(static_cast<std::int8_t>(code)) * scale;
}

__device__ __forceinline__ float qsgd4_value(unsigned code, float scale) {
  return static_cast<float>(static_cast<int>(code ^ 8) - 8) * scale;
}

__device__ __forceinline__ float sign_value(unsigned code, float scale) {
  return float_of(bits_of(scale) ^ code << 31);
}

__device__ __forceinline__ float scaled_value(ValueType type, unsigned code, float scale) {
  if (type == ValueType::int8) return int8_value(code, scale);
  if (type == ValueType::qsgd4) return qsgd4_value(code, scale);
  return type == ValueType::sign ? sign_value(code, scale) : two_bit_value(code, scale);
}

// The i-th value.
__device__ inline float value_at(const Values& values, std::size_t i) {
  const std::uint8_t* codes = values.codes();
  if (values.type == ValueType::float32) return reinterpret_cast<const float*>(codes)[i];
  if (values.type == ValueType::float16)
    return to_float(reinterpret_cast<const Float16*>(codes)[i]);
  if (values.type == ValueType::bfloat16) {
    return to_float(reinterpret_cast<const BFloat16*>(codes)[i]);
  }
  const float scale = reinterpret_cast<const float*>(values.data)[i / kGroup];
  if (values.type == ValueType::int8) return int8_value(codes[i], scale);
  if (values.type == ValueType::qsgd4) {
    return qsgd4_value(codes[i / 2] >> (4 * (i % 2)) & 15u, scale);
  }
  if (values.type == ValueType::sign) return sign_value(codes[i / 8] >> (i % 8) & 1u, scale);
  return two_bit_value(codes[i / 4] >> (2 * (i % 4)) & 3u, scale);
}

}  // namespace paropt::cuda
