// The constants of gradients in few bits, and the rules for a row and a block, for CPU and GPU.
//
// paropt_hpc/kernels/few_bits.py has the method, reference/few_bits.py the meaning of the
// constants, and docs/reference/message-format.md the bytes. NVRTC compiles it too, so it has no
// host code.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/scalars.hpp"

namespace paropt::few_bits {

constexpr std::size_t kRow = 256;
constexpr unsigned kMaxPieces = 16;  // of a gradient on a GPU; more are joined first
constexpr float kSmallestPeak = 0x1p-100f, kLargestPeak = 0x1p120f, kGrid = 255;
constexpr float kMinFedBack = 0x1p-20f, kMaxFedBack = 16, kMaxDeviation = 32;
constexpr float kPrior = 0.0625f, kLargeCode = 4, kMaxFloat16 = 65504;
// A row's mean deviation is estimated from entries that are bounded, and rounded to a grid.
constexpr float kMaxCounted = 1024, kCountGrid = 16;
// A number's bits times this odd one, without the lowest 8, give its draw in units of kDrawUnit.
constexpr std::uint32_t kDrawFactor = 0x61c88647;
constexpr float kDrawUnit = 0x1p-24f;
// The bits of bfloat16 numbers. A size is (square + kOne) >> 1, which halves the exponent.
constexpr std::uint16_t kOne = 127 << 7, kMinSquare = 7 << 7, kMaxSquare = 237 << 7;
constexpr std::uint16_t kFloorBelow = 10 << 7, kNan = 0x7fc0;

template <int kBits>
struct Layout {
  static constexpr std::size_t kBlock = kBits == 2 ? 64 : 128, kBlocks = kRow / kBlock;
  // The first plane has kWidth bits of each code in words of 32 bits. At 3 bits a second plane has
  // the highest bit, in 16 words of 16 bits.
  static constexpr unsigned kWidth = kBits == 3 ? 2 : kBits;
  static constexpr std::size_t kWords = kRow * kWidth / 32, kHighWords = 16;
  static constexpr std::size_t kLowAt = 2 * kBlocks, kHighAt = kLowAt + 4 * kWords;
  static constexpr std::size_t kBytes = kLowAt + kRow * kBits / 8;
  static constexpr std::int32_t kZero = 1 << (kBits - 1);  // the level of the code 0
  static constexpr float kReach = kZero - 0.5078125f;
};

// `count` messages of all rows, at least one, one after the other. Any bytes decode.
struct Messages {
  const std::uint8_t* bytes;
  std::size_t count;
};

// A gradient on a GPU. Each piece is the entries [begin, end) of the vector, and begins a row; the
// rest of its last row counts as zeros.
struct Pieces {
  struct Piece {
    void* data;
    std::size_t begin, end;
  };
  std::size_t count;
  Piece at[kMaxPieces];
};

PAROPT_HOST_DEVICE inline float widen(std::uint32_t half) { return float_of(half << 16); }
PAROPT_HOST_DEVICE inline std::uint16_t narrow(float x) {
  return static_cast<std::uint16_t>((bits_of(x) + 0x8000) >> 16);
}

// The least square that counts in a row with this largest one; 1 in a row without any.
PAROPT_HOST_DEVICE inline std::uint16_t floor_of(unsigned largest) {
  return largest == 0 ? kOne : largest > kFloorBelow ? largest - kFloorBelow : 0;
}

PAROPT_HOST_DEVICE inline std::uint16_t bounded_square(float square) {
  const std::uint16_t half = narrow(square);
  return half < kMinSquare ? kMinSquare : half > kMaxSquare ? kMaxSquare : half;
}

// The first square of a row, from the key of its largest entry; none if that is 0 or NaN.
PAROPT_HOST_DEVICE inline std::uint16_t first_square(std::uint32_t largest) {
  if (largest == 0 || largest > FloatBits<float>::kInfinity) return 0;
  return bounded_square(float_of(largest) * float_of(largest) * kPrior);
}

PAROPT_HOST_DEVICE inline bool feeds_back(float scale) {
  return scale >= kMinFedBack && scale <= kMaxFedBack;
}

// Whether the residual of a block is too large to belong with its new entries; of both, the key of
// the largest one in units of the sizes.
template <int kBits>
PAROPT_HOST_DEVICE inline bool is_stale(std::uint32_t residual, std::uint32_t fresh) {
  return float_of(residual) > float_of(fresh) * (kBits == 2 ? 1.0f : 0.3f);
}

// At two bits, a level is the two highest bits of its code, -4, -1, 1 or 4. A macro, since it
// serves words and the vectors of any instruction set.
#define PAROPT_TWO_BIT_CODE(level) (0x3f800000 + (((level) & 1) << 24) + (((level) & 2) << 30))

// How a step moves the squares: its weight, and the mean deviation above which a row has surged.
struct Update {
  float rate, surge;
};

// In the squares, a deviation d counts as d * factor + common. `total` is the row's sum on the
// grid.
struct Damping {
  float factor = 1, common = 0;

  PAROPT_HOST_DEVICE Damping(float total, float surge) {
    const float mean = total / (kCountGrid * kRow);
    if (mean > surge) factor = surge / mean, common = mean - surge;
  }
};

// What the largest magnitude of a block decides.
struct Peak {
  bool overflows, usable;
  float value;

  PAROPT_HOST_DEVICE explicit Peak(float peak)
      : overflows(!(peak < kLargestPeak)),
        usable(!overflows && peak >= kSmallestPeak),
        value(usable ? peak : 1.0f) {}

  PAROPT_HOST_DEVICE float to_grid() const { return kGrid / value; }
  PAROPT_HOST_DEVICE std::uint16_t scale(float energy, float dot, float to_grid) const {
    return usable ? narrow(energy / dot / to_grid) : overflows ? kNan : std::uint16_t{0};
  }
};

}  // namespace paropt::few_bits
