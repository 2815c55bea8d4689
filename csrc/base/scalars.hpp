// Arithmetic on single numbers for CPU and GPU. NVRTC compiles it too, so it has no host code.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

#include "base/half.hpp"

#define PAROPT_ALWAYS_INLINE inline __attribute__((always_inline))

namespace paropt {

// The key of a float is its bits without the sign, as an unsigned integer: keys order floats by
// magnitude, infinity above every finite number and NaN above infinity.
template <class T>
struct FloatBits;

template <>
struct FloatBits<float> {
  using Key = std::uint32_t;
  static constexpr Key kMagnitude = 0x7fffffff;
  static constexpr Key kInfinity = 0x7f800000;
};

template <>
struct FloatBits<double> {
  using Key = std::uint64_t;
  static constexpr Key kMagnitude = 0x7fffffffffffffff;
  static constexpr Key kInfinity = 0x7ff0000000000000;
};

template <>
struct FloatBits<Float16> {
  using Key = std::uint16_t;
  static constexpr Key kMagnitude = 0x7fff;
  static constexpr Key kInfinity = 0x7c00;
};

template <>
struct FloatBits<BFloat16> {
  using Key = std::uint16_t;
  static constexpr Key kMagnitude = 0x7fff;
  static constexpr Key kInfinity = 0x7f80;
};

// Keys are accepted in place of floats: a key is its own key.
template <>
struct FloatBits<std::uint16_t> : FloatBits<Float16> {};
template <>
struct FloatBits<std::uint32_t> : FloatBits<float> {};
template <>
struct FloatBits<std::uint64_t> : FloatBits<double> {};

template <class T>
using KeyOf = typename FloatBits<T>::Key;

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE KeyOf<T> key_of(T x) {
  KeyOf<T> bits;
  std::memcpy(&bits, &x, sizeof bits);
  return bits & FloatBits<T>::kMagnitude;
}

PAROPT_HOST_DEVICE inline std::size_t ceil_div(std::size_t a, std::size_t b) {
  return a / b + (a % b != 0);
}

template <class U>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE U load(const std::uint8_t* bytes) {
  U value;
  std::memcpy(&value, bytes, sizeof value);
  return value;
}

template <class U>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE void store(std::uint8_t* bytes, U value) {
  std::memcpy(bytes, &value, sizeof value);
}

}  // namespace paropt
