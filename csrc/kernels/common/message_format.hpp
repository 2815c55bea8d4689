// The constants of docs/reference/message-format.md, in its order, for all code that writes or
// reads messages.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/half.hpp"

namespace paropt {

constexpr std::size_t kHeaderBytes = 40;
constexpr std::size_t kChecksumAt = 32;
constexpr std::uint8_t kMessageVersion = 1;

enum class Codec : std::uint8_t {
  rice = 1,
  bitmap = 2,
  elias_fano = 3,
  raw = 4,
  full = 5,
  packed = 6
};
constexpr int kCodecs = 6;

enum class ValueType : std::uint8_t {
  float32 = 1,
  float64 = 2,
  float16 = 3,   // values beyond the range become the largest finite number and are counted
  bfloat16 = 4,  // the same
  int8 = 5,      // scale: largest magnitude / 127
  qsgd4 = 6,     // scale: largest magnitude / 7; rounded up or down at random, without bias
  sign = 7,      // scale: mean magnitude
  two_bit = 8,   // two magnitudes, the mean of the small ones and that of the large ones
};
constexpr int kValueTypes = 8;

constexpr std::uint32_t kCrcPolynomial = 0xedb88320;  // bit 31 is x^0, bit 0 is x^31

// Indices: rice and Elias-Fano.
constexpr unsigned kIndexBlock = 1024;  // indices that share a parameter
constexpr unsigned kEntry = 2;          // bytes per block in the directory
constexpr unsigned kMaxLowBits = 40;    // a gap is below kMaxEntries
constexpr unsigned kMaxUnaryBytes = 1023;

// Indices: packed.
constexpr unsigned kPackedBlock = 128;  // gaps that share a width

// Values.
constexpr unsigned kValueGroup = 256;  // values that share a scale

PAROPT_HOST_DEVICE constexpr unsigned code_bits(ValueType type) {
  // A byte for each type, float32's lowest. A GPU would keep an array on the stack of each thread.
  constexpr std::uint64_t kBits = 0x02'01'04'08'10'10'40'20;
  return (kBits >> 8 * (static_cast<int>(type) - 1)) & 255;
}

// Keys of float32: the smallest that rounds to infinity, and the largest finite one.
template <class Half>
struct HalfRange;

template <>
struct HalfRange<Float16> {
  static constexpr std::uint32_t kBeyond = 0x477ff000, kLargest = 0x477fe000;  // 65520, 65504
};

template <>
struct HalfRange<BFloat16> {
  static constexpr std::uint32_t kBeyond = 0x7f7f8000, kLargest = 0x7f7f0000;
};

// Block records.
constexpr std::size_t kSyncBlock = 4096;  // entries among which the largest are selected

}  // namespace paropt
