// The scale of a block of Top-k: arithmetic that CPU and GPU share, so that both produce the same
// bits. paropt_hpc/kernels/_topk_scales.py is the reference, and gives the reasons.
#pragma once

#include "base/scalars.hpp"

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

// What all blocks of a range share in a step.
struct Scaling {
  double weight, density;
  double mean_square, rms;  // of the range, before the step

  // Add the present mean square of a block to the running one, and return that for this step.
  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE double update(double& running, double present) const {
    const double old = running, least = 0x1p-80 * mean_square, most = 256 * old;
    double now = old > 0 ? old + weight * (present - old) : present;
    if (present > 0 && 16 * present < old) now = old / 2;
    if (!(present < 0x1p900)) now = old;
    if (now > 0 && now < least) now = least;
    running = old > 0 && now > most ? most : now;
    return now;
  }

  // `peak` is the largest finite magnitude of the gradient plus the residual.
  template <class T>
  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::uint16_t code(double now, T peak) const {
    constexpr double kLimit = sizeof(T) == 4 ? 0x1p120 : 0x1p1016;
    const double own = now > 0 ? sqrt(now) : rms, least = peak * (density / 16);
    double scale = rms > 0 ? sqrt(own * rms) : own;
    scale = scale < 3 * own ? scale : 3 * own;
    scale = scale > least ? scale : least;
    scale = scale < 1 / kLimit ? 1 / kLimit : scale > kLimit ? kLimit : scale;
    return static_cast<std::uint16_t>(key_of(static_cast<T>(scale)) >> (8 * sizeof(T) - 16));
  }
};

}  // namespace paropt
