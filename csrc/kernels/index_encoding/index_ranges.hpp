// What the index codecs share to work on several threads.
#pragma once

#include "base/ranges.hpp"

namespace paropt {

// An index takes as long as so many entries of a simple loop, to code and to add to a long vector.
constexpr std::size_t kCodingWork = 3, kScatterWork = 32;

// The lowest value that the i-th index may have.
template <class I>
std::uint64_t start_of(const I* indices, std::size_t i) {
  return i == 0 ? 0 : std::uint64_t{indices[i - 1]} + 1;
}

// Decode k indices, whose blocks take `size` bytes; return false where try_parallel_scan gives up.
// The formats store no index that a thread could start from. So decode(first, end, offset) counts
// from 0 and returns the position after its last index, and the range is shifted while it is still
// in the cache. bytes_of(first, end) reads the directory.
template <class I, class Bytes, class Decode>
bool try_parallel_decode(std::size_t size, std::uint64_t n, std::size_t k, std::size_t block,
                         I* out, const Bytes& bytes_of, const Decode& decode) {
  const auto range = [&](std::size_t first, std::size_t end, auto& sum_before) {
    const std::uint64_t bytes = bytes_of(first, end), offset = sum_before(bytes);
    if (offset + bytes > size) throw FormatError("index stream is truncated");
    const std::uint64_t span = decode(first, end, offset), start = sum_before(span);
    if (start + span > n) throw FormatError("indices must be below n");
    if (out == nullptr) return;
#pragma GCC unroll 4
    for (std::size_t i = first; i < end; ++i) out[i] += static_cast<I>(start);
  };
  return try_parallel_scan(k, block, kCodingWork * k, range) == size;
}

}  // namespace paropt
