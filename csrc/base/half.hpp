// The two 16-bit float types; conversions round to nearest even, as NumPy and ml_dtypes do.
#pragma once

#include <cstdint>
#include <cstring>

// nvcc compiles these functions for the GPU as well.
#ifdef __CUDACC__
#define PAROPT_HOST_DEVICE __host__ __device__
#else
#define PAROPT_HOST_DEVICE
#endif

// Every 64-bit Arm processor converts float16, with the same bits as F16C on x86.
#if defined(__aarch64__) && defined(__ARM_NEON) && !defined(__CUDACC__)
#define PAROPT_NEON 1
#include <arm_neon.h>
#else
#define PAROPT_NEON 0
#endif

namespace paropt {

struct Float16 {
  std::uint16_t bits;
};

struct BFloat16 {
  std::uint16_t bits;
};

PAROPT_HOST_DEVICE inline std::uint32_t bits_of(float x) {
  std::uint32_t bits;
  std::memcpy(&bits, &x, sizeof bits);
  return bits;
}

PAROPT_HOST_DEVICE inline float float_of(std::uint32_t bits) {
  float x;
  std::memcpy(&x, &bits, sizeof x);
  return x;
}

PAROPT_HOST_DEVICE inline float to_float(BFloat16 x) {
  return float_of(std::uint32_t{x.bits} << 16);
}

#if PAROPT_NEON
namespace neon {

// Four float16 at any address.
inline float32x4_t load_float16(const void* from) {
  return vcvt_f32_f16(vreinterpret_f16_u8(vld1_u8(static_cast<const std::uint8_t*>(from))));
}

inline void store_float16(void* to, float32x4_t values) {
  vst1_u8(static_cast<std::uint8_t*>(to), vreinterpret_u8_f16(vcvt_f16_f32(values)));
}

}  // namespace neon
#endif

// The same number as a float; a NaN becomes quiet, as in hardware. No step involves a subnormal
// float, which a thread may flush to zero: a subnormal float16 is an integer times 2^-24.
PAROPT_HOST_DEVICE inline float to_float(Float16 x) {
#if PAROPT_NEON
  return vgetq_lane_f32(vcvt_f32_f16(vreinterpret_f16_u16(vdup_n_u16(x.bits))), 0);
#else
  const std::uint32_t magnitude = x.bits & 0x7fffu, sign = (x.bits & 0x8000u) << 16;
  if (magnitude > 0x7c00) return float_of(sign | 0x7fc00000 | (magnitude & 0x3ffu) << 13);
  if (magnitude == 0x7c00) return float_of(sign | 0x7f800000);
  const std::uint32_t normal = (magnitude << 13) + (112u << 23);  // the biases differ by 112
  const std::uint32_t subnormal = bits_of(static_cast<float>(x.bits & 0x3ff) * 0x1p-24f);
  // A mask selects, since gradients mix both kinds and a branch would be mispredicted.
  const std::uint32_t is_subnormal = 0u - (magnitude < 0x400);
  return float_of(sign | (subnormal & is_subnormal) | (normal & ~is_subnormal));
#endif
}

template <class T>
PAROPT_HOST_DEVICE T rounded(float x);

template <>
PAROPT_HOST_DEVICE inline BFloat16 rounded<BFloat16>(float x) {
  const std::uint32_t bits = bits_of(x);
  if ((bits & 0x7fffffff) > 0x7f800000) {
    return {static_cast<std::uint16_t>((bits >> 16 & 0x8000) | 0x7fc0)};
  }
  return {static_cast<std::uint16_t>((bits + 0x7fff + (bits >> 16 & 1)) >> 16)};
}

template <>
PAROPT_HOST_DEVICE inline Float16 rounded<Float16>(float x) {
#if PAROPT_NEON
  return {vget_lane_u16(vreinterpret_u16_f16(vcvt_f16_f32(vdupq_n_f32(x))), 0)};
#else
  const std::uint32_t bits = bits_of(x), magnitude = bits & 0x7fffffff;
  const std::uint32_t sign = bits >> 16 & 0x8000;
  std::uint32_t half;
  if (magnitude > 0x7f800000) {
    half = 0x7e00 | (magnitude >> 13 & 0x3ff);
  } else if (magnitude >= 0x47800000) {  // 65536, infinity included
    half = 0x7c00;
  } else if (magnitude < 0x38800000) {  // subnormal: adding 0.5 rounds at the last bit of a half
    half = bits_of(float_of(magnitude) + 0.5f) - bits_of(0.5f);
  } else {
    half = (magnitude - (112u << 23) + 0xfff + (magnitude >> 13 & 1)) >> 13;
  }
  return {static_cast<std::uint16_t>(sign | half)};
#endif
}

PAROPT_HOST_DEVICE inline float sum(float a, float b) { return a + b; }
PAROPT_HOST_DEVICE inline double sum(double a, double b) { return a + b; }
PAROPT_HOST_DEVICE inline Float16 sum(Float16 a, Float16 b) {
  return rounded<Float16>(to_float(a) + to_float(b));
}
PAROPT_HOST_DEVICE inline BFloat16 sum(BFloat16 a, BFloat16 b) {
  return rounded<BFloat16>(to_float(a) + to_float(b));
}

}  // namespace paropt
