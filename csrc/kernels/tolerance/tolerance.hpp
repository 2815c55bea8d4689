// The codec of the all-reduce with a tolerance: block floating point that bounds its own error.
//
// A block of 128 numbers travels as a record: a header of 32 bits, then a code of `width` bits for
// each number. A number is its code times the block's step, which is the smallest power of two with
// which the largest magnitude fits. The header also has a bound on the error of all roundings so
// far. An infinite bound marks the block as rejected, and its codes are then zeros.
//
// A block without a negative number needs no sign, and so has half the step. That pays for lifting
// its positive numbers to at least one step.
//
// The codes form 8 rows of 16. Each column is a string of 8 * width bits, from the first row's
// lowest bit on, and is cut into pieces of 32 bits, then 16, then 8. The first pieces of all
// columns come first, so vectors of any length pack them by shifts alone.
//
// tests/fake/reference_tolerance.py is the reference. The results depend neither on the
// instruction set nor on the floating-point mode. The caller divides the blocks among threads.
#pragma once

#include <cstddef>
#include <cstdint>
#include <tuple>

#include "base/scalars.hpp"

namespace paropt::tolerance {

constexpr std::size_t kBlock = 128;
constexpr int kMinWidth = 4;
constexpr int kMaxWidth = 32;

// A result is rejected if so many of its nonzero numbers are smaller than so many steps. They are
// probably in other units than their neighbors, and would vanish within the bound.
//
// Such a partial sum is only marked as coarse, since later nodes may have large numbers in these
// places. The owner then also counts zeros, and takes twice the bound so far as a step.
constexpr int kManySmall = 16;
constexpr int kFewSteps = 8;

// Exponents of steps. Between them a step, its inverse and the bounds are all normal numbers.
template <class T>
constexpr int kMinExponent = sizeof(T) == 4 ? -126 : -990;
template <class T>
constexpr int kMaxExponent = sizeof(T) == 4 ? 120 : 1016;

// Whether a block with this largest magnitude is rejected, since it or the sum of its numbers could
// overflow. Doubles may stand for an array of floats, so the end of that range counts too.
template <class T>
PAROPT_ALWAYS_INLINE bool may_overflow(double peak) {
  if (sizeof(T) == 4) return !(peak < 0x1p120);
  return !(peak < 0x1p126) && !(0x1p130 <= peak && peak < 0x1p1016);
}

// From the highest bit on, a header has: whether the codes are signed, and so have 2^(width-1)
// added; whether the block is coarse; the 11 exponent bits of the step as a double; the 19 leading
// bits of the bound as a double without its sign, rounded up.
using Header = std::uint32_t;
constexpr int kBoundBits = 19;
constexpr Header kRejected = Header{0x7ff} << (kBoundBits - 11);

constexpr std::size_t record_bytes(int width) { return sizeof(Header) + kBlock / 8 * width; }
inline bool is_rejected(const std::uint8_t* record) {
  return (load<Header>(record) & kRejected) == kRejected;
}

// What one node of the ring does to a block.
struct Hop {
  int arrived_width;
  int width;
  // Only the last node, the block's owner, has these. It divides the sum before it rounds, and
  // rejects the block unless the bound is at most rtol times the exact result's largest magnitude.
  double rtol = 0;
  int divisor = 1;
};

// T is float or double. Both throw FormatError for a step that no encoder writes.

// Write the records of `own` plus what has `arrived`, which is null at the first node.
template <class T>
void encode(const T* own, const std::uint8_t* arrived, std::size_t blocks, const Hop& hop,
            std::uint8_t* records);

// Rejected blocks become zeros.
template <class T>
void decode(const std::uint8_t* records, std::size_t blocks, int width, T* out);

// The table that the module _native hands to _mpi; see kernels/exported/sparse_kernels.hpp.
template <class T>
struct Codec {
  decltype(&tolerance::encode<T>) encode;
  decltype(&tolerance::decode<T>) decode;
};
using Kernels = std::tuple<Codec<float>, Codec<double>>;

constexpr char kKernelsName[] = "paropt_hpc._native.tolerance_kernels";  // of the capsule

const Kernels& kernels();

}  // namespace paropt::tolerance
