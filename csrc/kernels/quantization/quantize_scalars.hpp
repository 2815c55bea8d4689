// Quantisation of single values: arithmetic that CPU and GPU share, so that both produce the same
// bits. docs/reference/message-format.md has the formulas.
#pragma once

#include <cstdint>

#include "base/scalars.hpp"
#include "kernels/common/message_format.hpp"

namespace paropt {

constexpr std::uint32_t kGolden = 0x9e3779b9;
constexpr float kQsgdUnit = 4096, kMinQsgdScale = 0x1p-110f;  // so that unit / scale is finite

PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE bool is_finite(float x) {
  return key_of(x) < FloatBits<float>::kInfinity;
}

// Hash the seed and the number of a group to 32 bits: G. L. Steele et al., "Fast splittable
// pseudorandom number generators", OOPSLA 2014.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::uint32_t group_random(std::uint64_t seed,
                                                                   std::uint64_t group) {
  std::uint64_t x = seed + (group + 1) * 0x9e3779b97f4a7c15;
  x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
  x = (x ^ x >> 27) * 0x94d049bb133111eb;
  return static_cast<std::uint32_t>((x ^ x >> 31) >> 32);
}

// 32 random bits from a counter, by the last mixing steps of MurmurHash3.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::uint32_t mixed(std::uint32_t x) {
  x = (x ^ x >> 16) * 0x85ebca6b;
  x = (x ^ x >> 13) * 0xc2b2ae35;
  return x ^ x >> 16;
}

// The scale for codes up to `steps`, where `key` is the largest key of the group: 0 if it would be
// below `least`, NaN if a value is not finite, and so small that no code decodes to infinity.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE float scale_for(std::uint32_t key, float steps,
                                                        float least) {
  if (key >= FloatBits<float>::kInfinity) return float_of(0x7fc00000);
  float scale = float_of(key) / steps;
  if (!is_finite(scale * steps)) scale = float_of(bits_of(scale) - 1);
  return scale < least ? 0 : scale;
}

// Magnitudes above this threshold are the large ones of two_bit. An eighth of the way from the mean
// to the largest is as good as four steps of Lloyd's algorithm from the mean: for top-k values of
// normal, Laplace or heavier distributions, the squared errors differ by at most 2 %.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE float two_bit_threshold(float mean, float largest) {
  return mean + (largest - mean) / 8;
}

// The factor for the magnitudes of a group that keeps their sum finite.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE float sum_factor(float largest) {
  return largest < 0x1p119f ? 1 : 0x1p-8f;
}

PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::uint32_t mean_as_bfloat16(float sum, float size) {
  const float mean = size > 0 ? sum / size : 0;
  const float largest = float_of(HalfRange<BFloat16>::kLargest);  // more might round to infinity
  return rounded<BFloat16>(mean > largest ? largest : mean).bits;
}

// The two magnitudes of `count` values, `found` of them large, packed into one scale with the small
// one in the low half. `small` and `all` are the sums of the small magnitudes and of all, times
// `by`. If a value is not finite, both magnitudes are NaN, and so is the scale as a float32.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE float two_magnitudes(float small, float all, float by,
                                                             unsigned count, unsigned found) {
  if (!is_finite(all)) return float_of(0x7fc07fc0);
  const float small_size = static_cast<float>(count - found) * by;
  const float large_size = static_cast<float>(found) * by;
  return float_of(mean_as_bfloat16(small, small_size) | mean_as_bfloat16(all - small, large_size)
                                                            << 16);
}

// The value of a two_bit code: the low bit selects the large magnitude, the other is the sign.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE float two_bit_value(unsigned code, float magnitudes) {
  const std::uint32_t both = bits_of(magnitudes);
  return float_of(((code & 1) != 0 ? both & 0xffff0000 : both << 16) ^ (code >> 1) << 31);
}

// The part of acc that error feedback keeps after `sent` was sent: 0 if acc is not finite.
// Compilers would not vectorise a loop with a conditional subtraction.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE float kept(float acc, float sent) {
  const std::uint32_t mask = is_finite(acc) ? 0xffffffff : 0;
  return float_of(bits_of(acc - sent) & mask);
}

// Adding 1.5 * 2^23 rounds to an integer, which is then in the low bits.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::int32_t nearest(float x) {
  return static_cast<std::int32_t>(bits_of(x + 0x1.8p23f)) - 0x4b400000;
}

}  // namespace paropt
