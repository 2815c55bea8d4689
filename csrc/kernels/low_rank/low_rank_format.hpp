// The constants of low-rank plus Top-k, its order of summation, and its rules for single numbers.
//
// paropt_hpc/exchange/low_rank has the method and the meaning of the constants, and
// docs/reference/message-format.md the bytes. There is no host code here, so that a GPU can share
// it.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/scalars.hpp"

namespace paropt::subspace {

// A matrix product, or a sum down a column, adds segments of kSegment terms, each from its first
// term on, and then the segments in their order. A sum along a row puts term j into the lane
// j % kLanes, and folds the lanes by halves. Every product is rounded before it is added.
constexpr std::size_t kSegment = 128, kLanes = 16;

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T fold_lanes(const T* lanes) {
  T four[4];
  for (int i = 0; i < 4; ++i) four[i] = (lanes[i] + lanes[i + 8]) + (lanes[i + 4] + lanes[i + 12]);
  return (four[0] + four[2]) + (four[1] + four[3]);
}

}  // namespace paropt::subspace

namespace paropt::low_rank {

constexpr int kCoefficientBits = 4, kSmallBits = 8;
constexpr std::size_t kChecksumBits = 32, kFlagWord = 32, kRangeFlags = 7;
constexpr float kMinEntry = 0x1p-80f, kMaxEntry = 0x1p40f, kMaxFloat16 = 65504;
constexpr float kIdleSteps = 32, kFloor = 0.1f, kSudden = 4, kNarrowing = 0.97f;
constexpr float kMaxChange = 0x1p20f, kMaxLevel = 0x1p100f;

// The n rows or columns of a matrix. Basis and images have `rank` rows of n entries.
struct Side {
  std::size_t n, rank;
  float *pattern, *unit, *change, *idle, *basis, *images;
};

PAROPT_HOST_DEVICE inline bool finite(float x) { return key_of(x) < FloatBits<float>::kInfinity; }
PAROPT_HOST_DEVICE inline float lesser(float a, float b) { return b < a ? b : a; }
PAROPT_HOST_DEVICE inline float greater(float a, float b) { return b > a ? b : a; }

struct Retention {
  float kept;   // the share of a rank's residual
  float limit;  // of the sizes that are usual for it; 0 after a fall
};

// Note the size of a rank's gradient.
PAROPT_HOST_DEVICE inline Retention retention(float size, float& low, float& high, float& last) {
  if (!finite(size) || size <= 0) return {1, kSudden * greater(high, last)};
  low = low > 0 ? low : size;
  const bool has_fallen = kSudden * size < low;
  const float limit = kSudden * greater(high, size), kept = last > limit ? limit / last : 1;
  low = lesser(low / kNarrowing, size);
  high = has_fallen ? size : greater(high * kNarrowing, lesser(last, limit));
  last = size;
  return has_fallen ? Retention{0, 0} : Retention{kept, limit};
}

// A rank sets range flag i if this share of the last mean is below its limit.
PAROPT_HOST_DEVICE inline float range_share(std::size_t i) {
  return 1.0f / static_cast<float>(1 << i);
}

// The share of the late entries to keep: the largest that any rank finds usual.
PAROPT_HOST_DEVICE inline float shared_retention(const float* flags) {
  for (std::size_t i = 0; i < kRangeFlags; ++i) {
    if (flags[i] > 0) return range_share(i);
  }
  return 0;
}

}  // namespace paropt::low_rank
