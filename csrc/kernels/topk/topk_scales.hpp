// The scale of a block of Top-k: arithmetic that CPU and GPU share, so that both produce the same
// bits. paropt_hpc/kernels/topk_scales.py is the reference, and gives the reasons.
#pragma once

#include "base/scalars.hpp"
#include "kernels/common/message_format.hpp"

#ifndef __CUDACC_RTC__
#include <math.h>
#endif

namespace paropt {

constexpr std::size_t kScaleBlock = 512;  // entries at most
// Terms are dealt out to so many partial sums, which are then added by halves.
constexpr std::size_t kBlockLanes = 32, kRangeLanes = 256;

// The bytes of the scales in a message: a checksum, and their codes, padded with zeros.
PAROPT_HOST_DEVICE inline std::size_t scales_bytes(std::size_t count) {
  return 8 + (count + 3) / 4 * 8;
}

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T from_key(KeyOf<T> key) {
  return load<T>(reinterpret_cast<const std::uint8_t*>(&key));
}

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T scale_of(std::uint16_t code) {
  return from_key<T>(KeyOf<T>{code} << (8 * sizeof(T) - 16));
}

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T finite_or_zero(T x) {
  return key_of(x) < FloatBits<T>::kInfinity ? x : T{0};
}

// Returns whether a message with scales has a bitmap: if that makes it at most a tenth longer than
// Rice codes would, for k entries at random places.
PAROPT_HOST_DEVICE inline bool prefers_bitmap(std::size_t n, std::size_t k, ValueType type) {
  if (k == 0) return false;
  const double density = static_cast<double>(k) / static_cast<double>(n);
  double rice = 1;              // this and `rest` are in bits per entry of the range
  double longer = 1 - density;  // the chance that a gap has a quotient
  for (int low_bits = 1; low_bits <= 4; ++low_bits) {
    longer *= longer;
    const double bits = density * (low_bits + 1 / (1 - longer));
    rice = bits < rice ? bits : rice;
  }
  const double rest = density * (code_bits(type) + 32.0 / kValueGroup) + 16.0 / kScaleBlock;
  return 1 + rest <= 1.1 * (rice + rest);
}

// For a gradient g and the residual e before it, the sums that give the scale and the lag.
struct DotProducts {
  double squares;   // g . g
  double products;  // g . (e + g)

  // Returns whether sums in T have left its range.
  template <class T>
  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE bool need_doubles() const {
    return sizeof(T) == 4 && !(squares >= 0x1p-100 && are_finite());
  }

  // Returns them for the vectors over a scale; zeros if the block says nothing about the lag.
  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE DotProducts scaled(double scale) const {
    const double factor = 1 / scale;
    const DotProducts result = {squares * factor * factor, products * factor * factor};
    return result.squares > 0 && result.are_finite() ? result : DotProducts{0, 0};
  }

  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE bool are_finite() const {
    return key_of(squares + products) < FloatBits<double>::kInfinity;
  }
};

// What all blocks of a range share in a step.
struct Scaling {
  double weight, density;
  double mean_square, rms;  // of the range, before the step

  // Add the present mean square of a block to the running one, and return that for this step.
  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE double update(double& running, double present) const {
    const double old = running;
    const double least = 0x1p-80 * mean_square;
    const double most = 256 * old;
    double now = old > 0 ? old + weight * (present - old) : present;
    if (present > 0 && 16 * present < old) now = old / 2;
    if (!(present < 0x1p900)) now = old;
    if (present == 0 && now < least) now = old < least ? old : least;
    running = old > 0 && now > most ? most : now;
    return now;
  }

  // Returns the upper 16 bits of a scale. `peak` is the largest finite magnitude in the block.
  template <class T>
  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::uint16_t code(double now, T peak) const {
    constexpr double kLimit = sizeof(T) == 4 ? 0x1p120 : 0x1p1016;
    const double own = now > 0 ? sqrt(now) : rms;
    const double least = peak * (density / 16);
    double scale = rms > 0 ? sqrt(own * rms) : own;
    scale = scale < 3 * own ? scale : 3 * own;
    scale = scale > least ? scale : least;
    scale = scale < 1 / kLimit ? 1 / kLimit : scale > kLimit ? kLimit : scale;
    return static_cast<std::uint16_t>(key_of(static_cast<T>(scale)) >> (8 * sizeof(T) - 16));
  }
};

}  // namespace paropt
