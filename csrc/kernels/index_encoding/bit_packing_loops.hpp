// Numbers of equal width as a stream of bits, and gaps of indices; see foreach_isa.hpp.

// Appends bits, lowest first; writes whole words, so that up to 7 bytes past the last bit change.
struct BitWriter {
  std::uint8_t* to;
  std::uint64_t pending = 0;  // bits of the byte at `to`
  unsigned filled = 0;        // their number, below 8

  PAROPT_TARGET PAROPT_ALWAYS_INLINE void append(std::uint64_t bits, unsigned count) {  // <= 56
    const std::uint64_t word = pending | bits << filled;
    store(to, word);
    filled += count;
    to += filled >> 3;
    pending = word >> (filled & ~7u);
    filled &= 7;
  }

  PAROPT_TARGET PAROPT_ALWAYS_INLINE void append_unary(std::uint64_t quotient) {
    for (; quotient > 48; quotient -= 48) append(0, 48);
    append(std::uint64_t{1} << quotient, static_cast<unsigned>(quotient) + 1);
  }
};

#if PAROPT_LEVEL > 0

PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i load256(const void* from) {
  return _mm256_loadu_si256(static_cast<const __m256i*>(from));
}

// The predecessors of the first 8 indices of a block; that of the first is not in the array.
PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i first_predecessors(const std::uint32_t* indices,
                                                              std::uint32_t first) {
  const __m256i moved =
      _mm256_permutevar8x32_epi32(load256(indices), _mm256_setr_epi32(0, 0, 1, 2, 3, 4, 5, 6));
  return _mm256_blend_epi32(moved, _mm256_set1_epi32(static_cast<int>(first)), 1);
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i gaps_of(__m256i indices, __m256i predecessors) {
  return _mm256_add_epi32(_mm256_sub_epi32(indices, predecessors), _mm256_set1_epi32(-1));
}

// Twice 8 numbers below 2^16 as 16 words, in order.
PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i words_of(__m256i first, __m256i second) {
  return _mm256_permute4x64_epi64(_mm256_packus_epi32(first, second), 0xd8);
}

// Packs 16 words into 2 * width bytes, by joining neighbours three times; writes width + 16 bytes.
struct Packer {
  std::size_t width;
  __m256i factors, up, down, second_four;

  PAROPT_TARGET PAROPT_ALWAYS_INLINE explicit Packer(unsigned bits)
      : width(bits),
        factors(load256(kPackPlans[bits].factors)),
        up(load256(kPackPlans[bits].up)),
        down(load256(kPackPlans[bits].down)),
        second_four(load256(kPackPlans[bits].second_four)) {}

  PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint8_t* operator()(__m256i words,
                                                              std::uint8_t* to) const {
    const __m256i pairs = _mm256_madd_epi16(words, factors);
    const __m256i fours = _mm256_srlv_epi64(_mm256_sllv_epi32(pairs, up), down);
    const __m256i eights =
        _mm256_blend_epi32(fours, __m256i{}, 0xcc) | _mm256_shuffle_epi8(fours, second_four);
    store(to, _mm256_castsi256_si128(eights));
    store(to + width, _mm256_extracti128_si256(eights, 1));
    return to + 2 * width;
  }
};

// Unpacks 8 numbers from `width` bytes; reads width / 2 + 16. Bytes are shuffled within the halves
// of a register, so each half is loaded with the bytes of its four numbers.
struct Unpacker {
  std::size_t half;
  __m256i bytes, shifts, mask;

  PAROPT_TARGET PAROPT_ALWAYS_INLINE explicit Unpacker(unsigned width)
      : half(width / 2),
        bytes(load256(kUnpackPlans[width].bytes)),
        shifts(load256(kUnpackPlans[width].shifts)),
        mask(load256(kUnpackPlans[width].mask)) {}

  PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i operator()(const std::uint8_t* from) const {
    const __m256i both = _mm256_set_m128i(load<__m128i>(from + half), load<__m128i>(from));
    return _mm256_srlv_epi32(_mm256_shuffle_epi8(both, bytes), shifts) & mask;
  }
};

// Turns gaps into indices, 8 at a time. Each half of the register has its own base, which grows by
// the two halves before it; so only one shuffle crosses the halves.
struct GapSums {
  __m256i base, totals{};

  PAROPT_TARGET PAROPT_ALWAYS_INLINE explicit GapSums(std::uint32_t start)
      : base(_mm256_set1_epi32(static_cast<int>(start - 1))) {}

  PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i next(__m256i gaps) {
    __m256i sums = _mm256_sub_epi32(gaps, _mm256_set1_epi32(-1));
    sums = _mm256_add_epi32(sums, _mm256_slli_si256(sums, 4));
    sums = _mm256_add_epi32(sums, _mm256_slli_si256(sums, 8));
    const __m256i before = totals;
    totals = _mm256_shuffle_epi32(sums, 0xff);
    const __m256i between = _mm256_permute2x128_si256(before, totals, 0x21);
    base = _mm256_add_epi32(base, _mm256_add_epi32(before, between));
    return _mm256_add_epi32(base, sums);
  }
};

#endif
