// The loops of index_codec.cpp; see foreach_isa.hpp. `start` is always the lowest value that an
// index may have: one past its predecessor.

template <class I>
PAROPT_TARGET bool ascending(const I* indices, std::size_t count) {
  I bad = 0;  // as wide as an index, so that the loop vectorises
  for (std::size_t i = 1; i < count; ++i) bad |= static_cast<I>(indices[i - 1] >= indices[i]);
  return bad == 0;
}

// Sums of the quotients of a block's gaps for the parameters l and l + 1. They fit into I. Returns
// the bits that are set in any gap.
template <class I>
PAROPT_TARGET I quotient_sums(const I* indices, std::size_t count, std::uint64_t start, unsigned l,
                              std::uint64_t* sums) {
  const I first = indices[0] - static_cast<I>(start);
  I sum = first >> l, next = first >> l >> 1, bits = first;
#pragma GCC unroll 4
  for (std::size_t i = 1; i < count; ++i) {
    const I gap = indices[i] - indices[i - 1] - 1, quotient = gap >> l;
    bits |= gap;
    sum += quotient;
    next += quotient >> 1;
  }
  sums[0] = sum;
  sums[1] = next;
  return bits;
}

// Encode the indices of a block from the i-th on, one after the other. With kGaps the low bits and
// the quotient are those of a gap. Otherwise the low bits are those of the distance from `start`,
// and the quotient is the increase of its high bits.
template <bool kGaps, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void encode_rest(const I* indices, std::size_t i,
                                                    std::size_t count, std::uint64_t start,
                                                    unsigned l, BitWriter& lows, BitWriter& unary) {
  const std::uint64_t mask = (std::uint64_t{1} << l) - 1;
  for (; i < count; ++i) {
    const std::uint64_t before = i == 0 ? start - 1 : std::uint64_t{indices[i - 1]};
    const std::uint64_t high = kGaps || i == 0 ? 0 : (before - start) >> l;
    const std::uint64_t distance = indices[i] - (kGaps ? before + 1 : start);
    lows.append(distance & mask, l);
    unary.append_unary((distance >> l) - high);
  }
}

#if PAROPT_LEVEL > 0

// The unary codes of eight quotients. The size is above 56 where they do not fit.
struct UnaryEight {
  std::uint64_t bits, size;
};

// Join 16 quotients to codes of four in 32 bits, and these to two codes of eight.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void join_unary(__m256i quotients, UnaryEight* eights) {
  __m256i ends = _mm256_add_epi16(quotients, _mm256_slli_epi64(quotients, 16));
  ends = _mm256_add_epi16(ends, _mm256_slli_epi64(ends, 32));
  const __m256i ones = _mm256_add_epi16(ends, _mm256_set1_epi64x(0x0003000200010000));
  const __m256i one = _mm256_set1_epi32(1);
  const __m256i pairs = _mm256_sllv_epi32(one, ones & _mm256_set1_epi32(0xffff)) |
                        _mm256_sllv_epi32(one, _mm256_srli_epi32(ones, 16));
  const __m256i bits = _mm256_blend_epi32(pairs, __m256i{}, 0xaa) | _mm256_srli_epi64(pairs, 32);
  __m256i sizes = _mm256_add_epi64(_mm256_srli_epi64(ends, 48), _mm256_set1_epi64x(4));
  sizes |= _mm256_cmpgt_epi32(sizes, _mm256_set1_epi32(32));
  const __m256i first = _mm256_unpacklo_epi64(bits, sizes),
                second = _mm256_unpackhi_epi64(bits, sizes);
  const __m256i moved = _mm256_sllv_epi64(second, _mm256_blend_epi32(sizes, __m256i{}, 0xcc));
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(eights), _mm256_add_epi64(first, moved));
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void append_quotients(const std::uint16_t* quotients,
                                                         std::size_t count, BitWriter& unary) {
  alignas(32) UnaryEight eights[kBlock / 8];
  for (std::size_t i = 0; i < count / 8; i += 2) join_unary(load256(quotients + 8 * i), eights + i);
  for (std::size_t i = 0; i < count / 8; ++i) {
    if (__builtin_expect(eights[i].size <= 56, 1)) {
      unary.append(eights[i].bits, static_cast<unsigned>(eights[i].size));
    } else {
      for (std::size_t j = 0; j < 8; ++j) unary.append_unary(quotients[8 * i + j]);
    }
  }
}

// Encode whole groups of 16 indices, and return how many that were. Words of 16 bits hold the sum
// of all quotients of a block.
template <bool kGaps>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t encode_groups(const std::uint32_t* indices,
                                                             std::size_t count, std::uint32_t start,
                                                             unsigned l, BitWriter& lows,
                                                             BitWriter& unary) {
  if (l > kMaxVectorPack) return 0;
  const __m256i by = _mm256_set1_epi32(static_cast<int>(l)), mask = _mm256_set1_epi32((1 << l) - 1);
  const __m256i first = _mm256_set1_epi32(static_cast<int>(start));
  const Packer pack(l);
  alignas(32) std::uint16_t quotients[kBlock];
  std::size_t i = 0;
  for (; i + 16 <= count; i += 16) {
    __m256i low[2], high[2];
    for (std::size_t j = 0; j < 2; ++j) {
      const std::uint32_t* at = indices + i + 8 * j;
      const __m256i before = i + j == 0 ? first_predecessors(at, start - kGaps) : load256(at - 1);
      const __m256i distance =
          kGaps ? gaps_of(load256(at), before) : _mm256_sub_epi32(load256(at), first);
      low[j] = distance & mask;
      high[j] = _mm256_srlv_epi32(distance, by);
      if (kGaps) continue;
      high[j] = _mm256_sub_epi32(high[j], _mm256_srlv_epi32(_mm256_sub_epi32(before, first), by));
    }
    lows.to = pack(words_of(low[0], low[1]), lows.to);
    const __m256i words = words_of(high[0], high[1]);
    _mm256_store_si256(reinterpret_cast<__m256i*>(quotients + i), words);
  }
  append_quotients(quotients, i, unary);
  return i;
}

#else

// Pack 8 numbers of l < 16 bits into l bytes; writes 16.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void pack_lows(const std::uint32_t* lows, unsigned l,
                                                  std::uint8_t* to) {
  std::uint64_t low = 0, high = 0;
  for (unsigned j = 0; j < 4; ++j) {
    low |= std::uint64_t{lows[j]} << (j * l);
    high |= std::uint64_t{lows[j + 4]} << (j * l);
  }
  store(to, low | high << (4 * l));
  store(to + 8, high >> 1 >> (63 - 4 * l));
}

// The same for groups of 8 indices. Their unary codes rarely take more than 56 bits together.
template <bool kGaps>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t encode_groups(const std::uint32_t* indices,
                                                             std::size_t count, std::uint32_t start,
                                                             unsigned l, BitWriter& lows,
                                                             BitWriter& unary) {
  const std::uint32_t mask = (1u << l) - 1;
  std::uint32_t low[kBlock], quotients[kBlock];
  low[0] = (indices[0] - start) & mask;
  quotients[0] = (indices[0] - start) >> l;
  for (std::size_t i = 1; i < count; ++i) {
    const std::uint32_t distance = indices[i] - (kGaps ? indices[i - 1] + 1 : start);
    low[i] = distance & mask;
    quotients[i] = (distance >> l) - (kGaps ? 0 : (indices[i - 1] - start) >> l);
  }
  std::size_t i = 0;
  for (; i + 8 <= count; i += 8) {
    pack_lows(low + i, l, lows.to);
    lows.to += l;
    std::uint64_t code = 0, size = 0;
    for (std::size_t j = i; j < i + 8; ++j) {
      size += quotients[j];
      code |= std::uint64_t{1} << (size++ & 63);
    }
    if (__builtin_expect(size <= 56, 1)) {
      unary.append(code, static_cast<unsigned>(size));
    } else {
      for (std::size_t j = i; j < i + 8; ++j) unary.append_unary(quotients[j]);
    }
  }
  return i;
}

#endif

// Write the low bits and the unary quotients of a block. Both streams have room for kSlack bytes
// more than they take.
template <bool kGaps, class I>
PAROPT_TARGET void encode_block(const I* indices, std::size_t count, std::uint64_t start,
                                unsigned l, std::uint8_t* lows, std::uint8_t* unary) {
  BitWriter low_writer{lows}, unary_writer{unary};
  std::size_t i = 0;
  if constexpr (sizeof(I) == 4) {
    if (l < 16) {
      i = encode_groups<kGaps>(indices, count, static_cast<std::uint32_t>(start), l, low_writer,
                               unary_writer);
    }
  }
  encode_rest<kGaps>(indices, i, count, start, l, low_writer, unary_writer);
}

PAROPT_TARGET std::size_t count_ones(const std::uint8_t* bytes, std::size_t size) {
  std::size_t ones = 0, i = 0;
#pragma GCC unroll 4
  for (; i + 8 <= size; i += 8) ones += __builtin_popcountll(load<std::uint64_t>(bytes + i));
  for (; i < size; ++i) ones += __builtin_popcount(bytes[i]);
  return ones;
}

// The sum of `count` packed numbers of l bits, by counting the ones at each of their places. The
// bytes are readable for a whole word past their last one.
PAROPT_TARGET std::uint64_t sum_lows(const std::uint8_t* lows, std::size_t count, unsigned l) {
  if (l == 0) return 0;
  const std::size_t step = 56 / l * l, bits = count * l;
  const std::uint64_t lowest = ((std::uint64_t{1} << step) - 1) / ((std::uint64_t{1} << l) - 1);
  std::uint64_t sum = 0;
  for (std::size_t bit = 0; bit < bits; bit += step) {
    std::uint64_t word = load<std::uint64_t>(lows + bit / 8) >> bit % 8;
    if (bits - bit < step) word &= (std::uint64_t{1} << (bits - bit)) - 1;
    for (unsigned j = 0; j < l; ++j) {
      sum += static_cast<std::uint64_t>(__builtin_popcountll(word >> j & lowest)) << j;
    }
  }
  return sum;
}

// List the positions of the ones among at most 8184 bits; writes up to 64 entries past the list.
// The bytes are readable for a whole word past their last one.
template <bool kDense = false>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t list_ones16(const std::uint8_t* bytes,
                                                           std::size_t size, std::uint16_t* out) {
  const std::uint16_t* begin = out;
#if PAROPT_LEVEL >= 1
  if (kDense) {
    // Loading the bytes one by one is cheaper than cutting them from a word.
    __m128i base{};
#pragma GCC unroll 8
    for (std::size_t i = 0; i < size; ++i, base = _mm_add_epi16(base, _mm_set1_epi16(8))) {
      const std::size_t row = bytes[i] * sizeof(__m128i);  // has as many ones as the byte
      const __m128i places = load<__m128i>(reinterpret_cast<const std::uint8_t*>(&kByteOnes) + row);
      _mm_storeu_si128(reinterpret_cast<__m128i*>(out), _mm_add_epi16(base, places));
      out += __builtin_popcountll(row);
    }
    return static_cast<std::size_t>(out - begin);
  }
#endif
  const std::size_t bits = 8 * size;
  const auto word_at = [=](std::size_t i) PAROPT_TARGET __attribute__((always_inline)) {
    std::uint64_t word = load<std::uint64_t>(bytes + i / 8);
    if (bits - i < 64) word &= (std::uint64_t{1} << (bits - i)) - 1;
    return word;
  };
  out = append_ones_of_words<false>(bits, 0, out, word_at);
  return static_cast<std::size_t>(out - begin);
}

#if PAROPT_LEVEL > 0

// Rice for l <= 9, where low bits lie within 2 bytes: 16 numbers at once, in words of 16 bits. With
// m = 2^l - 1, an index is start + m + (the sum of all low - m up to it) + (its one << l). Each
// half of the register has its own base, as in GapSums.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void decode_short_gaps(const std::uint8_t* lows,
                                                          const std::uint16_t* ones,
                                                          std::size_t count, std::uint32_t start,
                                                          unsigned l, std::uint32_t* out) {
  const __m256i bytes = load256(kWordPlans[l].bytes), up = load256(kWordPlans[l].up);
  const __m256i down = _mm256_set1_epi16(static_cast<short>(1 << l));
  const __m256i m = _mm256_set1_epi16(static_cast<short>((1 << l) - 1));
  const __m256i factors = _mm256_set1_epi32(1 | 0x10000 << l);
  __m256i base = _mm256_set1_epi32(static_cast<int>(start + (1u << l) - 1)), before{};
  // Two loops, since one would wait for its long chain of dependent instructions.
  __m256i all_sums[kBlock / 16];
  for (std::size_t i = 0; i < count; i += 16, lows += 2 * l) {
    const __m256i both = _mm256_set_m128i(load<__m128i>(lows + l), load<__m128i>(lows));
    const __m256i top = _mm256_mullo_epi16(_mm256_shuffle_epi8(both, bytes), up);
    __m256i sums = _mm256_sub_epi16(_mm256_mulhi_epu16(top, down), m);
    sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 2));
    sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 4));
    all_sums[i / 16] = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 8));
  }
  for (std::size_t i = 0; i < count; i += 16) {
    const __m256i sums = all_sums[i / 16];
    const __m256i totals = _mm256_srai_epi32(_mm256_shuffle_epi32(sums, 0xff), 16);
    const __m256i between = _mm256_permute2x128_si256(before, totals, 0x21);
    base = _mm256_add_epi32(_mm256_add_epi32(base, before), between);
    before = totals;
    const __m256i one = load256(ones + i);
    const __m256i first = _mm256_madd_epi16(_mm256_unpacklo_epi16(sums, one), factors);
    const __m256i second = _mm256_madd_epi16(_mm256_unpackhi_epi16(sums, one), factors);
    auto* to = reinterpret_cast<__m256i*>(out + i);
    const __m256i a = _mm256_add_epi32(base, first), b = _mm256_add_epi32(base, second);
    _mm256_storeu_si256(to, _mm256_inserti128_si256(a, _mm256_castsi256_si128(b), 1));
    _mm256_storeu_si256(to + 1, _mm256_permute2x128_si256(a, b, 0x31));
  }
}

// Decode indices with l <= 25, whose low bits lie within 4 bytes. Writes whole groups of 8 or 16.
template <bool kGaps>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void decode_groups(const std::uint8_t* lows,
                                                      const std::uint16_t* ones, std::size_t count,
                                                      std::uint32_t start, unsigned l,
                                                      std::uint32_t* out) {
  if (kGaps && l <= kMaxWordUnpack) return decode_short_gaps(lows, ones, count, start, l, out);
  const __m256i by = _mm256_set1_epi32(static_cast<int>(l));
  const __m256i first = _mm256_set1_epi32(static_cast<int>(start));
  __m256i before = _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7);  // ones before that of each number
  const Unpacker unpack(l);
  GapSums sums(start);
#pragma GCC unroll 4
  for (std::size_t i = 0; i < count; i += 8, lows += l) {
    const __m256i low = unpack(lows);
    const __m256i one =
        _mm256_cvtepu16_epi32(_mm_loadu_si128(reinterpret_cast<const __m128i*>(ones + i)));
    const __m256i high = _mm256_sllv_epi32(_mm256_sub_epi32(one, before), by);
    const __m256i rest = kGaps ? sums.next(low) : _mm256_add_epi32(low, first);
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(out + i), _mm256_add_epi32(high, rest));
    before = _mm256_add_epi32(before, _mm256_set1_epi32(8));
  }
}

#endif

// Decode a block and return the position after its last index, or 0 unless its unary stream holds
// exactly `count` ones. Both streams are readable for kSlack bytes past their last bit, and `out`
// has room for as many entries. With kGaps the low bits are those of gaps, else of distances from
// `start`.
template <bool kGaps, class I>
PAROPT_TARGET std::uint64_t decode_block(const std::uint8_t* lows, const std::uint8_t* unary,
                                         std::size_t unary_bytes, std::size_t count,
                                         std::uint64_t start, unsigned l, I* out) {
#if PAROPT_LEVEL > 0
  if constexpr (sizeof(I) == 4) {
    // 32-bit sums would wrap around and hide an index beyond 2^32.
    const std::uint64_t most = (std::uint64_t{unary_bytes} * 8 + count) << l;
    if (l <= kMaxVectorUnpack && start + most < std::uint64_t{1} << 32) {
      alignas(64) std::uint16_t ones[8 * kMaxUnaryBytes + kSlack];
      if (list_ones16<true>(unary, unary_bytes, ones) != count) return 0;
      decode_groups<kGaps>(lows, ones, count, static_cast<std::uint32_t>(start), l, out);
      return std::uint64_t{out[count - 1]} + 1;
    }
  }
#endif
  if (count_ones(unary, unary_bytes) != count) return 0;
  const std::uint64_t mask = (std::uint64_t{1} << l) - 1;
  std::uint64_t word = load<std::uint64_t>(unary);
  std::uint64_t word_first = 0, past = 0;  // unary positions: bit 0 of word, after the last one
  std::uint64_t index = 0, low_bit = 0, high = 0;
  for (std::size_t i = 0; i < count; ++i) {
    while (word == 0) {
      unary += 8;
      word_first += 64;
      word = load<std::uint64_t>(unary);
    }
    const std::uint64_t one = word_first + static_cast<unsigned>(__builtin_ctzll(word));
    word &= word - 1;
    const std::uint64_t low = load<std::uint64_t>(lows + (low_bit >> 3)) >> (low_bit & 7) & mask;
    low_bit += l;
    high = (kGaps ? 0 : high) + (one - past);
    index = start + (high << l) + low;
    past = one + 1;
    if (kGaps) start = index + 1;
    out[i] = static_cast<I>(index);
  }
  return index + 1;
}

// Positions of the ones among at most kBlock / 8 bytes of a bitmap, which are readable for kSlack
// bytes more; `first` is the position of the first bit, and `out` has room for kSlack more.
template <class I>
PAROPT_TARGET std::size_t list_ones(const std::uint8_t* bytes, std::size_t size,
                                    std::uint64_t first, I* out) {
  std::uint16_t ones[kBlock + kSlack];
  const std::size_t count = list_ones16(bytes, size, ones);
  for (std::size_t i = 0; i < count; ++i) out[i] = static_cast<I>(first + ones[i]);
  return count;
}

// Set bits of a bitmap that is zero on entry. Collecting the bits of a byte first would take an
// unpredictable branch.
template <class I>
PAROPT_TARGET void set_ones(const I* indices, std::size_t k, std::uint8_t* bytes) {
  for (std::size_t i = 0; i < k; ++i) {
    bytes[indices[i] >> 3] |= static_cast<std::uint8_t>(1u << (indices[i] & 7));
  }
}

template <class T>
PAROPT_TARGET void add_block(T* __restrict dense, const T* __restrict values, std::size_t count,
                             T scale) {
  for (std::size_t i = 0; i < count; ++i) dense[i] += scale * values[i];
}
