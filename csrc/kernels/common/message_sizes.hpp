// The sizes of the parts of a message, for the host's kernels and for the launchers of the GPU's.
#pragma once

#include <algorithm>
#include <cstdint>

#include "base/common.hpp"
#include "kernels/common/message_format.hpp"

namespace paropt {

inline std::uint64_t raw_bytes(std::uint64_t n, std::uint64_t k) {
  return k * (n <= std::uint64_t{1} << 32 ? 4 : 8);
}

// Bytes that suffice for any k positions below n.
inline std::uint64_t max_encoded_bytes(std::uint64_t n, std::uint64_t k, Codec codec) {
  if (codec == Codec::bitmap) return (n + 7) / 8;
  if (codec == Codec::raw) return raw_bytes(n, k);
  if (k == 0 || codec == Codec::full) return 0;
  if (codec == Codec::packed) {
    return (k * (bit_width(n / k) + bit_width(kPackedBlock)) + 7) / 8 + ceil_div(k, kPackedBlock);
  }
  // A block of c indices that span s positions takes at most c * (log2(s/c) + 3) bits and 7 spare
  // bits in each stream. The logarithm is concave, so an even spread is the worst case.
  return (k * (bit_width(n / k) + 3) + 7) / 8 + ceil_div(k, kIndexBlock) * (kEntry + 2);
}

// The codec with the fewest bytes for positions that take so many with rice.
inline Codec shortest_codec(std::uint64_t n, std::uint64_t k, std::uint64_t rice) {
  if (k == n && k > 0) return Codec::full;
  const std::uint64_t bitmap = (n + 7) / 8, raw = raw_bytes(n, k);
  return rice <= std::min(bitmap, raw) ? Codec::rice : bitmap <= raw ? Codec::bitmap : Codec::raw;
}

// Bytes that suffice for that codec.
inline std::uint64_t max_chosen_bytes(std::uint64_t n, std::uint64_t k) {
  if (k == 0 || k == n) return 0;
  return std::min({max_encoded_bytes(n, k, Codec::rice), (n + 7) / 8, raw_bytes(n, k)});
}

// Bytes of the scales of `count` values.
inline std::size_t scale_bytes(ValueType type, std::size_t count) {
  return type >= ValueType::int8 ? ceil_div(count, kValueGroup) * sizeof(float) : 0;
}

// Bytes of the values, with their scales.
inline std::uint64_t value_bytes(ValueType type, std::uint64_t count) {
  return scale_bytes(type, count) + (count * code_bits(type) + 7) / 8;
}

// Where the values begin, after the header, the indices and their padding.
inline std::uint64_t values_offset(std::uint64_t index_bytes) {
  return kHeaderBytes + (index_bytes + 7) / 8 * 8;
}

}  // namespace paropt
