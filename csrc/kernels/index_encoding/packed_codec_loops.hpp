// The loops of packed_codec.cpp; see foreach_isa.hpp. `start` is the lowest value that an index may
// have: one past its predecessor.

// Pack the gaps of any block and return their width, 0 unless the indices ascend. Writes up to
// kPackSlack bytes more.
template <class I>
PAROPT_TARGET unsigned pack_any(const I* indices, std::size_t count, I start, std::uint8_t* to) {
  I bits = (indices[0] - start) | 1, bad = indices[0] < start;
  for (std::size_t i = 1; i < count; ++i) {
    bits |= indices[i] - indices[i - 1] - 1;
    bad |= static_cast<I>(indices[i - 1] >= indices[i]);
  }
  if (bad != 0) return 0;
  const unsigned width = bit_width(bits);
  BitWriter writer{to};
  writer.append(indices[0] - start, width);
  for (std::size_t i = 1; i < count; ++i) writer.append(indices[i] - indices[i - 1] - 1, width);
  return width;
}

// The same, but a usual block stays in registers from the search for its width to its bytes. Its
// last index is at least `start`; so if all gaps are narrow, none of them wraps around.
template <class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE unsigned pack_block(const I* indices, std::size_t count, I start,
                                                       std::uint8_t* to) {
#if PAROPT_LEVEL > 0
  if constexpr (sizeof(I) == 4) {
    if (count < kPackedBlock) return pack_any(indices, count, start, to);
    __m256i words[kPackedBlock / 16], bits{};
    for (unsigned i = 0; i < kPackedBlock; i += 16) {
      const I* at = indices + i;
      const __m256i before = i == 0 ? first_predecessors(at, start - 1) : load256(at - 1);
      const __m256i first = gaps_of(load256(at), before);
      const __m256i second = gaps_of(load256(at + 8), load256(at + 7));
      bits = _mm256_or_si256(bits, _mm256_or_si256(first, second));
      words[i / 16] = words_of(first, second);
    }
    const __m128i four = _mm256_castsi256_si128(bits) | _mm256_extracti128_si256(bits, 1);
    const auto two = static_cast<std::uint64_t>(four[0] | four[1]);
    const unsigned width = bit_width(static_cast<std::uint32_t>(two | two >> 32 | 1));
    if (width <= kMaxVectorPack) {
      const Packer pack(width);
      for (const __m256i& sixteen : words) to = pack(sixteen, to);
      return width;
    }
  }
#endif
  return pack_any(indices, count, start, to);
}

// Pack the indices [first, k) into `out` and return their bytes, 0 unless they are valid.
template <class I>
PAROPT_TARGET std::size_t pack_blocks(const I* indices, std::size_t first, std::size_t k,
                                      std::uint64_t n, std::uint8_t* directory, std::uint8_t* out) {
  std::uint8_t* end = out;
  std::uint8_t padded[kMaxPackedBytes + kPackSlack];
  for (std::size_t i = first; i < k; i += kPackedBlock) {
    const std::size_t count = std::min<std::size_t>(kPackedBlock, k - i);
    const bool direct = k - i - count >= 8 * kPackSlack;  // later gaps overwrite the slack
    const std::uint64_t start = start_of(indices, i);
    if (const I last = indices[i + count - 1]; last < start || last >= n) return 0;
    const unsigned width =
        pack_block(indices + i, count, static_cast<I>(start), direct ? end : padded);
    if (width == 0) return 0;
    const std::size_t bytes = (count * width + 7) / 8;
    if (!direct) std::memcpy(end, padded, bytes);
    directory[i / kPackedBlock] = static_cast<std::uint8_t>(width);
    end += bytes;
  }
  return static_cast<std::size_t>(end - out);
}

// Decode a block and return the position after its last index. Reads up to kPackSlack bytes more.
template <class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint64_t unpack_block(const std::uint8_t* from,
                                                              std::size_t count, unsigned width,
                                                              std::uint64_t start, I* out) {
#if PAROPT_LEVEL > 0
  // 32-bit sums would wrap around and hide an index beyond 2^32.
  if (sizeof(I) == 4 && count == kPackedBlock && width <= kMaxVectorUnpack &&
      start + (count << width) <= std::uint64_t{1} << 32) {
    const Unpacker unpack(width);
    GapSums sums(static_cast<std::uint32_t>(start));
#pragma GCC unroll 16
    for (std::size_t i = 0; i < kPackedBlock; i += 8, from += width) {
      _mm256_storeu_si256(reinterpret_cast<__m256i*>(out + i), sums.next(unpack(from)));
    }
    return std::uint64_t{out[kPackedBlock - 1]} + 1;
  }
#endif
  const std::uint64_t mask = (std::uint64_t{1} << width) - 1;
  for (std::size_t i = 0, bit = 0; i < count; ++i, bit += width) {
    start += load<std::uint64_t>(from + bit / 8) >> bit % 8 & mask;
    out[i] = static_cast<I>(start++);
  }
  return start;
}

// Decode the indices [first, k) from byte `at` on, as if none preceded them, up to the first block
// that passes n. The directory fits the size. Returns the position after the last decoded index.
// `out` may be null.
template <class I>
PAROPT_TARGET std::uint64_t unpack_blocks(const std::uint8_t* data, std::size_t size,
                                          std::size_t at, std::uint64_t n, std::size_t first,
                                          std::size_t k, I* out) {
  std::uint64_t start = 0;
  std::uint8_t padded[kMaxPackedBytes + kPackSlack];
  I unused[kPackedBlock];
  for (std::size_t i = first; i < k && start <= n; i += kPackedBlock) {
    const unsigned width = data[i / kPackedBlock];
    const std::size_t count = std::min<std::size_t>(kPackedBlock, k - i);
    const std::size_t bytes = (count * width + 7) / 8;
    const std::uint8_t* from = data + at;
    if (size - at < bytes + kPackSlack) {
      std::memcpy(padded, from, bytes);
      std::memset(padded + bytes, 0, kPackSlack);
      from = padded;
    }
    start = unpack_block(from, count, width, start, out == nullptr ? unused : out + i);
    at += bytes;
  }
  return start;
}
