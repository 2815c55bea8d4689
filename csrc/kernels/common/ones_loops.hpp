// The positions of the ones in a word; see foreach_isa.hpp.

// Append `first` plus the position of each one to a list and return its end. No branch depends on
// whether a word has ones, so that a loop over words runs at the speed of the memory. Writes up to
// 64 entries past the list.
//
// No loop runs once per one, since the processor could not predict its end: up to two ones always
// take the same steps, and more are looked up byte by byte.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint16_t* append_ones(std::uint64_t word, std::size_t first,
                                                              std::uint16_t* list) {
  const auto place = static_cast<int>(first);
  const int ones = __builtin_popcountll(word);
  if (ones <= 2) {
    constexpr std::uint64_t kLast = std::uint64_t{1} << 63;  // __builtin_ctzll(0) is undefined
    list[0] = static_cast<std::uint16_t>(place + __builtin_ctzll(word | kLast));
    list[1] = static_cast<std::uint16_t>(place + __builtin_ctzll((word & (word - 1)) | kLast));
    return list + ones;
  }
  for (int bit = 0; bit < 64; bit += 8) {
    const std::uint64_t byte = word >> bit & 255;
#if PAROPT_LEVEL >= 1
    // GCC would turn a plain addition into a broadcast for each byte; this one never saturates.
    const __m128i base = _mm_adds_epu16(_mm_set1_epi16(static_cast<short>(place)),
                                        _mm_set1_epi16(static_cast<short>(bit)));
    const __m128i places = _mm_load_si128(reinterpret_cast<const __m128i*>(kByteOnes.at[byte]));
    _mm_storeu_si128(reinterpret_cast<__m128i*>(list), _mm_add_epi16(base, places));
#else
    for (int j = 0; j < 8; ++j) {
      list[j] = static_cast<std::uint16_t>(place + bit + kByteOnes.at[byte][j]);
    }
#endif
    list += __builtin_popcountll(byte);
  }
  return list;
}

#if PAROPT_LEVEL == 2

// The same result by VBMI2. kFew is faster if most words have at most 16 ones.
//
// Compress in registers, then store whole vectors. On Zen 4 the memory form of compress is
// microcoded, and the zero-masked form waits for its previous result.
template <bool kFew>
PAROPT_TARGET_ICE_LAKE PAROPT_ALWAYS_INLINE std::uint16_t* append_ones_vbmi2(std::uint64_t word,
                                                                             std::size_t first,
                                                                             std::uint16_t* list) {
  const __m512i places = _mm512_load_si512(kByteLanes.at);
  const __m512i found = _mm512_mask_compress_epi8(places, word, places);
  const __m512i base = _mm512_set1_epi16(static_cast<short>(first));
  const int ones = __builtin_popcountll(word);
  if (kFew) {
    const __m256i few = _mm256_cvtepu8_epi16(_mm512_castsi512_si128(found));
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(list),
                        _mm256_add_epi16(few, _mm512_castsi512_si256(base)));
    if (__builtin_expect(ones <= 16, 1)) return list + ones;
  }
  const __m512i low = _mm512_cvtepu8_epi16(_mm512_castsi512_si256(found));
  _mm512_storeu_si512(list, _mm512_add_epi16(low, base));
  if (ones > 32) {
    const __m512i high = _mm512_cvtepu8_epi16(_mm512_extracti64x4_epi64(found, 1));
    _mm512_storeu_si512(list + 32, _mm512_add_epi16(high, base));
  }
  return list + ones;
}

// The result of append_ones_of_words(), by VBMI2.
template <bool kFew, class WordAt>
PAROPT_TARGET_ICE_LAKE std::uint16_t* append_ones_of_words_vbmi2(std::size_t bits,
                                                                 std::size_t first,
                                                                 std::uint16_t* list,
                                                                 WordAt word_at) {
  for (std::size_t i = 0; i < bits; i += 64) {
    list = append_ones_vbmi2<kFew>(word_at(i), first + i, list);
  }
  return list;
}

#endif

// Append the ones of word_at(0), word_at(64), ... below `bits` to a list, numbered from `first`,
// and return its end. The processor is checked once for all words. `word_at` should capture by
// value, since the compiler must assume that a store to the list changes what a reference names.
template <bool kFew, class WordAt>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint16_t* append_ones_of_words(std::size_t bits,
                                                                       std::size_t first,
                                                                       std::uint16_t* list,
                                                                       WordAt word_at) {
#if PAROPT_LEVEL == 2
  if (has_ice_lake_extensions()) {
    return append_ones_of_words_vbmi2<kFew>(bits, first, list, word_at);
  }
#endif
  for (std::size_t i = 0; i < bits; i += 64) {
    list = append_ones(word_at(i), first + i, list);
  }
  return list;
}
