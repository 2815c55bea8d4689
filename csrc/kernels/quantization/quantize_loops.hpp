// The loops of quantize.cpp; see foreach_isa.hpp. A group is the values that share a scale; an
// incomplete one is padded with zeros.

// The largest key of a group.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint32_t largest_key(const float* x) {
#if PAROPT_LEVEL == 2
  const __m512i magnitude = _mm512_set1_epi32(0x7fffffff);
  __m512i most[4] = {};
  for (std::size_t i = 0; i < kGroup; i += 64) {
    for (std::size_t j = 0; j < 4; ++j) {
      const __m512i key = _mm512_and_si512(_mm512_loadu_si512(x + i + 16 * j), magnitude);
      most[j] = _mm512_max_epu32(most[j], key);
    }
  }
  most[0] =
      _mm512_max_epu32(_mm512_max_epu32(most[0], most[1]), _mm512_max_epu32(most[2], most[3]));
  return _mm512_reduce_max_epu32(most[0]);
#else
  std::uint32_t most = 0;
  for (std::size_t i = 0; i < kGroup; ++i) {
    const std::uint32_t key = key_of(x[i]);
    most = key > most ? key : most;
  }
  return most;
#endif
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint32_t count_nonfinite(const float* x) {
  std::uint32_t found = 0;
  for (std::size_t i = 0; i < kGroup; ++i) found += key_of(x[i]) >= FloatBits<float>::kInfinity;
  return found;
}

// The sum of the magnitudes of a group times `by`; with kLimited, of those up to `limit`. The order
// is the same for every instruction set: 16 partial sums, which are then added by halves. Compilers
// would not vectorise a conditional multiplication.
template <bool kLimited = false>
PAROPT_TARGET PAROPT_ALWAYS_INLINE float sum_magnitudes(const float* x, float by, float limit = 0) {
  float sums[16] = {};
  for (std::size_t i = 0; i < kGroup; i += 16) {
    for (std::size_t j = 0; j < 16; ++j) {
      const float magnitude = float_of(key_of(x[i + j]));
      sums[j] += (kLimited && magnitude > limit ? 0 : magnitude) * by;
    }
  }
  for (std::size_t j = 0; j < 8; ++j) sums[j] += sums[j + 8];
  for (std::size_t j = 0; j < 4; ++j) sums[j] += sums[j + 4];
  return (sums[0] + sums[2]) + (sums[1] + sums[3]);
}

// The mean magnitude of a group; NaN if a value is not finite.
PAROPT_TARGET PAROPT_ALWAYS_INLINE float mean_magnitude(const float* x, std::size_t count) {
  const float mean = sum_magnitudes(x, 1) / static_cast<float>(count);
  if (__builtin_expect(key_of(mean) < FloatBits<float>::kInfinity, 1)) return mean;
  if (largest_key(x) >= FloatBits<float>::kInfinity) return float_of(0x7fc00000);
  // The sum overflows, but the mean does not.
  const float small = sum_magnitudes(x, 0x1p-8f) / static_cast<float>(count);
  return small < 0x1p120f ? small * 0x1p8f : float_of(0x7f7fffff);
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void keep(const float* acc, const float* __restrict sent,
                                             std::size_t count, float* __restrict residual) {
  if (count == kGroup) {
    for (std::size_t i = 0; i < kGroup; ++i) residual[i] = kept(acc[i], sent[i]);
  } else {
    for (std::size_t i = 0; i < count; ++i) residual[i] = kept(acc[i], sent[i]);
  }
}

// acc = values, or residual + values, padded. A whole group without a residual is not copied.
PAROPT_TARGET PAROPT_ALWAYS_INLINE const float* accumulate(const float* __restrict values,
                                                           const float* __restrict residual,
                                                           std::size_t count,
                                                           float* __restrict room) {
  for (std::size_t i = 0; i < kGroup; i += 16) fetch_ahead(values + i);
  for (std::size_t i = 0; residual != nullptr && i < kGroup; i += 16) fetch_ahead(residual + i);
  if (residual == nullptr && count == kGroup) return values;
  if (count == kGroup) {
    for (std::size_t i = 0; i < kGroup; ++i) room[i] = residual[i] + values[i];
    return room;
  }
  for (std::size_t i = 0; i < kGroup; ++i) {
    room[i] = i >= count ? 0 : residual == nullptr ? values[i] : residual[i] + values[i];
  }
  return room;
}

// Encode a group as int8 and return its scale.
PAROPT_TARGET PAROPT_ALWAYS_INLINE float encode_int8(const float* x,
                                                     std::uint8_t* __restrict codes) {
#if PAROPT_LEVEL == 2
  // The group stays in registers from the search for its scale to its codes.
  __m512 group[kGroup / 16];
  __m512i most[4] = {};
  for (std::size_t i = 0; i < kGroup / 16; ++i) {
    group[i] = _mm512_loadu_ps(x + 16 * i);
    const __m512i bits = _mm512_castps_si512(group[i]);
    const __m512i key = _mm512_and_si512(bits, _mm512_set1_epi32(0x7fffffff));
    most[i % 4] = _mm512_max_epu32(most[i % 4], key);
  }
  most[0] =
      _mm512_max_epu32(_mm512_max_epu32(most[0], most[1]), _mm512_max_epu32(most[2], most[3]));
  const float scale = scale_for(_mm512_reduce_max_epu32(most[0]), 127, 0x1p-126f);
#else
  const float scale = scale_for(largest_key(x), 127, 0x1p-126f);
#endif
  if (!(scale > 0)) {
    std::memset(codes, 0, kGroup);
    return scale;
  }
  const float by = 1 / scale;
#if PAROPT_LEVEL == 2
  const __m512 times = _mm512_set1_ps(by), round = _mm512_set1_ps(0x1.8p23f);
  // Packing interleaves the quarters of its four vectors; this permutation undoes that.
  const __m512i order = _mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
  for (std::size_t i = 0; i < kGroup / 16; i += 4) {
    __m512i code[4];
    for (std::size_t j = 0; j < 4; ++j) {
      code[j] = _mm512_castps_si512(_mm512_add_ps(_mm512_mul_ps(group[i + j], times), round));
      code[j] = _mm512_and_si512(code[j], _mm512_set1_epi32(255));
    }
    const __m512i low = _mm512_packus_epi32(code[0], code[1]);
    const __m512i high = _mm512_packus_epi32(code[2], code[3]);
    const __m512i bytes = _mm512_packus_epi16(low, high);
    _mm512_storeu_si512(codes + 16 * i, _mm512_permutexvar_epi32(order, bytes));
  }
#else
  for (std::size_t i = 0; i < kGroup; ++i) codes[i] = static_cast<std::uint8_t>(nearest(x[i] * by));
#endif
  return scale;
}

#if PAROPT_LEVEL == 2

// mixed() for 16 counters at once.
PAROPT_TARGET PAROPT_ALWAYS_INLINE __m512i mixed(__m512i x) {
  const __m512i first = _mm512_set1_epi32(static_cast<int>(0x85ebca6b));
  const __m512i second = _mm512_set1_epi32(static_cast<int>(0xc2b2ae35));
  x = _mm512_mullo_epi32(_mm512_xor_si512(x, _mm512_srli_epi32(x, 16)), first);
  x = _mm512_mullo_epi32(_mm512_xor_si512(x, _mm512_srli_epi32(x, 13)), second);
  return _mm512_xor_si512(x, _mm512_srli_epi32(x, 16));
}

#endif

// floor(x / scale + u) with u uniform in [0, 1) is x / scale on average: D. Alistarh et al., "QSGD:
// communication-efficient SGD via gradient quantization and encoding", NeurIPS 2017, section 3.1,
// here with the largest magnitude as the norm. It is computed in fixed point with kQsgdUnit units
// per step: 7 steps and the random part fill 16 bits, and the mean is exact to half a unit. One
// random word serves two values.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void encode_qsgd4(const float* x, float by, std::uint32_t random,
                                                     std::uint8_t* __restrict codes) {
#if PAROPT_LEVEL == 2
  const __m512 times = _mm512_set1_ps(by);
  const __m512i lanes = _mm512_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
  const __m512i factor = _mm512_set1_epi32(static_cast<int>(kGolden));
  __m512i counter = _mm512_add_epi32(_mm512_mullo_epi32(lanes, factor),
                                     _mm512_set1_epi32(static_cast<int>(random)));
  const __m512i stride = _mm512_set1_epi32(static_cast<int>(16 * kGolden));
  const __m512i high = _mm512_set1_epi32(static_cast<int>(0xf0000000));
  // Words 0, 2, 4, ... of two vectors.
  const __m512i even_words = _mm512_add_epi32(
      _mm512_mullo_epi32(lanes, _mm512_set1_epi32(0x00040004)), _mm512_set1_epi32(0x00020000));
  for (std::size_t i = 0; i < kGroup; i += 32) {
    const __m512i word = mixed(counter);
    counter = _mm512_add_epi32(counter, stride);
    const __m512i low_half = _mm512_cvtps_epi32(_mm512_mul_ps(_mm512_loadu_ps(x + i), times));
    const __m512i high_half = _mm512_cvtps_epi32(_mm512_mul_ps(_mm512_loadu_ps(x + i + 16), times));
    __m512i units = _mm512_permutex2var_epi16(low_half, even_words, high_half);
    units = _mm512_add_epi16(units, _mm512_srli_epi16(word, 4));
    // The code is the upper four bits of 16; two codes are joined in the upper byte of 32.
    const __m512i both = _mm512_ternarylogic_epi32(high, units, _mm512_slli_epi32(units, 12), 0xca);
    _mm_storeu_si128(reinterpret_cast<__m128i*>(codes + i / 2),
                     _mm512_cvtepi32_epi8(_mm512_srli_epi32(both, 24)));
  }
#else
  alignas(64) std::uint32_t words[kGroup / 2];
  alignas(64) std::uint16_t units[kGroup], noise[kGroup];
  for (std::uint32_t i = 0; i < kGroup / 2; ++i) words[i] = mixed(random + i * kGolden);
  std::memcpy(noise, words, sizeof noise);
  for (std::size_t i = 0; i < kGroup; ++i) {
    const auto unit = static_cast<std::uint16_t>(nearest(x[i] * by));
    units[i] = static_cast<std::uint16_t>(unit + (noise[i] >> 4));
  }
  std::memcpy(words, units, sizeof words);
  for (std::size_t i = 0; i < kGroup / 2; ++i) {
    codes[i] = static_cast<std::uint8_t>((words[i] >> 12 & 0x0f) | (words[i] >> 24 & 0xf0));
  }
#endif
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void encode_sign(const float* x,
                                                    std::uint8_t* __restrict codes) {
  for (std::size_t i = 0; i < kGroup; i += 8) {
    unsigned byte = 0;
    for (std::size_t j = 0; j < 8; ++j) byte |= (bits_of(x[i + j]) >> 31) << j;
    codes[i / 8] = static_cast<std::uint8_t>(byte);
  }
}

#if PAROPT_LEVEL > 0

// The end of sum_magnitudes, from its partial sums.
PAROPT_TARGET PAROPT_ALWAYS_INLINE float add_by_halves(__m256 low, __m256 high) {
  const __m256 eight = _mm256_add_ps(low, high);
  const __m128 four = _mm_add_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps(eight, 1));
  const __m128 two = _mm_add_ps(four, _mm_movehl_ps(four, four));
  return _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)));
}

// encode_sign and sum_magnitudes in one pass, which also prefetches. Saturating packs keep the
// signs; they work on the halves of a register.
PAROPT_TARGET PAROPT_ALWAYS_INLINE float signs_and_sum(const float* x, std::uint8_t* codes) {
  const __m256i in_order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);
  const __m256i magnitude = _mm256_set1_epi32(0x7fffffff);
  __m256 sums[2] = {};
#pragma GCC unroll 1
  for (const float* end = x + kGroup; x < end; x += 32, codes += 4) {
    fetch_ahead(x);
    fetch_ahead(x + 16);
    __m256i bits[4];
    for (int j = 0; j < 4; ++j) {
      bits[j] = _mm256_lddqu_si256(reinterpret_cast<const __m256i*>(x) + j);
      sums[j % 2] += _mm256_castsi256_ps(bits[j] & magnitude);
    }
    const __m256i bytes = _mm256_packs_epi16(_mm256_packs_epi32(bits[0], bits[1]),
                                             _mm256_packs_epi32(bits[2], bits[3]));
    store(codes, _mm256_movemask_epi8(_mm256_permutevar8x32_epi32(bytes, in_order)));
  }
  return add_by_halves(sums[0], sums[1]);
}

// The largest magnitude of a group and the sum of all; a NaN may only show in the sum. Unrolled
// completely, as GCC would do, the loop runs out of registers.
PAROPT_TARGET PAROPT_ALWAYS_INLINE float largest_and_sum(const float* x, float& sum) {
  const __m256 magnitude = _mm256_castsi256_ps(_mm256_set1_epi32(0x7fffffff));
  __m256 low_sum = {}, high_sum = {}, most = {};
#pragma GCC unroll 1
  for (std::size_t i = 0; i < kGroup; i += 16) {
    const __m256 low = _mm256_and_ps(_mm256_loadu_ps(x + i), magnitude);
    const __m256 high = _mm256_and_ps(_mm256_loadu_ps(x + i + 8), magnitude);
    low_sum = _mm256_add_ps(low_sum, low);
    high_sum = _mm256_add_ps(high_sum, high);
    most = _mm256_max_ps(most, _mm256_max_ps(low, high));
  }
  sum = add_by_halves(low_sum, high_sum);
  __m128 four = _mm_max_ps(_mm256_castps256_ps128(most), _mm256_extractf128_ps(most, 1));
  four = _mm_max_ps(four, _mm_movehl_ps(four, four));
  return _mm_cvtss_f32(_mm_max_ss(four, _mm_movehdup_ps(four)));
}

#endif

// Two bits for each value: whether its magnitude is above the threshold, and its sign. Returns how
// many are above. `small` is null, or receives the sum of the other magnitudes.
PAROPT_TARGET PAROPT_ALWAYS_INLINE unsigned compare_two_bit(const float* x, float threshold,
                                                            std::uint8_t* __restrict codes,
                                                            float* small = nullptr) {
  unsigned found = 0;
#if PAROPT_LEVEL > 0
  const __m256 magnitude = _mm256_castsi256_ps(_mm256_set1_epi32(0x7fffffff));
  const __m256 limit = _mm256_set1_ps(threshold);
  __m256 low_sum = {}, high_sum = {};
  for (std::size_t i = 0; i < kGroup; i += 16) {
    const __m256 low = _mm256_loadu_ps(x + i), high = _mm256_loadu_ps(x + i + 8);
    const __m256 low_size = _mm256_and_ps(low, magnitude);
    const __m256 high_size = _mm256_and_ps(high, magnitude);
    const __m256 low_large = _mm256_cmp_ps(low_size, limit, _CMP_GT_OQ);
    const __m256 high_large = _mm256_cmp_ps(high_size, limit, _CMP_GT_OQ);
    if (small != nullptr) {
      low_sum = _mm256_add_ps(low_sum, _mm256_andnot_ps(low_large, low_size));
      high_sum = _mm256_add_ps(high_sum, _mm256_andnot_ps(high_large, high_size));
    }
    // For each value, the top bit of the lower byte is `large`, that of the upper byte the sign.
    const __m256i large =
        _mm256_packs_epi32(_mm256_castps_si256(low_large), _mm256_castps_si256(high_large));
    const __m256i minus = _mm256_packs_epi32(_mm256_castps_si256(low), _mm256_castps_si256(high));
    const __m256i both = _mm256_blendv_epi8(large, minus, _mm256_set1_epi16(-256));
    const __m256i in_order = _mm256_permute4x64_epi64(both, 0xd8);  // packs works on halves
    const auto word = static_cast<unsigned>(_mm256_movemask_epi8(in_order));
    found += static_cast<unsigned>(__builtin_popcount(word & 0x55555555));
    store(codes + i / 4, word);
  }
  if (small != nullptr) *small = add_by_halves(low_sum, high_sum);
#else
  for (std::size_t i = 0; i < kGroup; i += 4) {
    unsigned byte = 0;
    for (std::size_t j = 0; j < 4; ++j) {
      const unsigned large = float_of(key_of(x[i + j])) > threshold;
      byte |= (large | bits_of(x[i + j]) >> 31 << 1) << 2 * j;
      found += large;
    }
    codes[i / 4] = static_cast<std::uint8_t>(byte);
  }
  if (small != nullptr) *small = sum_magnitudes<true>(x, 1, threshold);
#endif
  return found;
}

// Encode a group as two_bit and return its magnitudes; those above the threshold are large.
PAROPT_TARGET PAROPT_ALWAYS_INLINE float encode_two_bit(const float* x, std::size_t count,
                                                        std::uint8_t* __restrict codes,
                                                        float& threshold) {
#if PAROPT_LEVEL == 1
  // Two passes over the group instead of four, unless its sum could overflow.
  float sum, rest;
  const float most = largest_and_sum(x, sum);
  if (__builtin_expect(sum_factor(most) == 1, 1)) {
    threshold = two_bit_threshold(sum / static_cast<float>(count), most);
    const unsigned above = compare_two_bit(x, threshold, codes, &rest);
    return two_magnitudes(rest, sum, 1, static_cast<unsigned>(count), above);
  }
#endif
  const float largest = float_of(largest_key(x));
  const float by = sum_factor(largest), all = sum_magnitudes(x, by);
  threshold = two_bit_threshold(all / (static_cast<float>(count) * by), largest);
  const unsigned found = compare_two_bit(x, threshold, codes);
  const float small = sum_magnitudes<true>(x, by, threshold);
  return two_magnitudes(small, all, by, static_cast<unsigned>(count), found);
}

// Decode codes [first, first + count), which share one scale.
PAROPT_TARGET void dequantize_int8(const std::uint8_t* codes, std::size_t first, std::size_t count,
                                   float scale, float* __restrict out) {
  for (std::size_t i = 0; i < count; ++i) {
    out[i] = static_cast<float>(static_cast<std::int8_t>(codes[first + i])) * scale;
  }
}

PAROPT_TARGET void dequantize_qsgd4(const std::uint8_t* codes, std::size_t first, std::size_t count,
                                    float scale, float* __restrict out) {
  std::size_t i = 0;
#if PAROPT_LEVEL == 2
  const __m128i low = _mm_set1_epi8(15), eight = _mm_set1_epi8(8);
  for (; first % 2 == 0 && i + 16 <= count; i += 16) {
    const auto* from = reinterpret_cast<const __m128i*>(codes + (first + i) / 2);
    const __m128i bytes = _mm_loadl_epi64(from);
    __m128i code =
        _mm_unpacklo_epi8(_mm_and_si128(bytes, low), _mm_and_si128(_mm_srli_epi16(bytes, 4), low));
    code = _mm_sub_epi8(_mm_xor_si128(code, eight), eight);
    const __m512 steps = _mm512_cvtepi32_ps(_mm512_cvtepi8_epi32(code));
    _mm512_storeu_ps(out + i, _mm512_mul_ps(steps, _mm512_set1_ps(scale)));
  }
#elif PAROPT_LEVEL == 1
  // Shift the code of each lane to the top of 32 bits; the shift back then extends its sign.
  const __m256i up = _mm256_setr_epi32(28, 24, 20, 16, 12, 8, 4, 0);
  for (; first % 2 == 0 && i + 8 <= count; i += 8) {
    const __m256i word = _mm256_set1_epi32(load<std::int32_t>(codes + (first + i) / 2));
    const __m256 steps = _mm256_cvtepi32_ps(_mm256_srai_epi32(_mm256_sllv_epi32(word, up), 28));
    _mm256_storeu_ps(out + i, _mm256_mul_ps(steps, _mm256_set1_ps(scale)));
  }
#endif
  for (; i < count; ++i) {
    const unsigned nibble = codes[(first + i) / 2] >> (4 * ((first + i) & 1)) & 15u;
    out[i] = static_cast<float>(static_cast<int>(nibble ^ 8) - 8) * scale;
  }
}

PAROPT_TARGET void dequantize_sign(const std::uint8_t* codes, std::size_t first, std::size_t count,
                                   float scale, float* __restrict out) {
  std::size_t i = 0;
#if PAROPT_LEVEL == 2
  const __m512i plus = _mm512_set1_epi32(static_cast<int>(bits_of(scale)));
  const __m512i sign = _mm512_set1_epi32(static_cast<int>(0x80000000));
  for (; first % 8 == 0 && i + 16 <= count; i += 16) {
    const __mmask16 minus = load<std::uint16_t>(codes + (first + i) / 8);
    _mm512_storeu_si512(out + i, _mm512_mask_xor_epi32(plus, minus, plus, sign));
  }
#elif PAROPT_LEVEL == 1
  // Shift the bit of each lane to the top of 32 bits.
  const __m256i up = _mm256_setr_epi32(31, 30, 29, 28, 27, 26, 25, 24);
  const __m256i sign = _mm256_set1_epi32(static_cast<int>(0x80000000));
  const __m256i plus = _mm256_set1_epi32(static_cast<int>(bits_of(scale)));
  for (; first % 8 == 0 && i + 8 <= count; i += 8) {
    const __m256i byte = _mm256_set1_epi32(codes[(first + i) / 8]);
    const __m256i minus = _mm256_and_si256(_mm256_sllv_epi32(byte, up), sign);
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(out + i), _mm256_xor_si256(plus, minus));
  }
#endif
  for (; i < count; ++i) {
    const std::uint32_t minus = codes[(first + i) / 8] >> ((first + i) & 7) & 1u;
    out[i] = float_of(bits_of(scale) ^ minus << 31);
  }
}

PAROPT_TARGET void dequantize_two_bit(const std::uint8_t* codes, std::size_t first,
                                      std::size_t count, float magnitudes, float* __restrict out) {
  const float table[] = {two_bit_value(0, magnitudes), two_bit_value(1, magnitudes),
                         two_bit_value(2, magnitudes), two_bit_value(3, magnitudes)};
  std::size_t i = 0;
#if PAROPT_LEVEL > 0
  const __m128 four = _mm_setr_ps(table[0], table[1], table[2], table[3]);
  const __m256 values = _mm256_set_m128(four, four);
  const __m256i down = _mm256_setr_epi32(0, 2, 4, 6, 8, 10, 12, 14);
  const std::uint8_t* const bytes = codes + first / 4;
  const std::size_t whole = first % 4 == 0 ? count / 16 * 16 : 0;
#pragma GCC unroll 4
  for (; i < whole; i += 16) {
    const auto word = load<std::int32_t>(bytes + i / 4);
    const __m256i low = _mm256_srlv_epi32(_mm256_set1_epi32(word), down);
    _mm256_storeu_ps(out + i, _mm256_permutevar_ps(values, low));
    _mm256_storeu_ps(out + i + 8, _mm256_permutevar_ps(values, _mm256_srli_epi32(low, 16)));
  }
  for (; first % 4 == 0 && i + 8 <= count; i += 8) {
    const __m256i word = _mm256_set1_epi32(load<std::uint16_t>(codes + (first + i) / 4));
    _mm256_storeu_ps(out + i, _mm256_permutevar_ps(values, _mm256_srlv_epi32(word, down)));
  }
#endif
  for (; i < count; ++i) out[i] = table[codes[(first + i) / 4] >> 2 * ((first + i) % 4) & 3];
}

// Encode a group and return its scale; `threshold` is only set for two_bit.
template <ValueType kType>
PAROPT_TARGET PAROPT_ALWAYS_INLINE float encode_group(const float* x, std::size_t count,
                                                      std::uint32_t random, std::uint8_t* codes,
                                                      float& threshold) {
  if constexpr (kType == ValueType::sign) {
#if PAROPT_LEVEL == 1
    const float mean = signs_and_sum(x, codes) / static_cast<float>(count);
    if (__builtin_expect(key_of(mean) < FloatBits<float>::kInfinity, 1)) return mean;
#else
    encode_sign(x, codes);
#endif
    return mean_magnitude(x, count);
  }
  if constexpr (kType == ValueType::two_bit) return encode_two_bit(x, count, codes, threshold);
  if constexpr (kType == ValueType::int8) return encode_int8(x, codes);
  const float scale = scale_for(largest_key(x), 7, kMinQsgdScale);
  if (scale > 0) {
    encode_qsgd4(x, kQsgdUnit / scale, random, codes);
  } else {
    std::memset(codes, 0, kGroup / 2);
  }
  return scale;
}

// The decoded value of a finite `acc`; by = 1 / scale.
template <ValueType kType>
PAROPT_TARGET PAROPT_ALWAYS_INLINE float sent_for(float acc, float scale, float by) {
  if (kType == ValueType::sign) return float_of(bits_of(scale) | (bits_of(acc) & 0x80000000));
  return (acc * by + 0x1.8p23f - 0x1.8p23f) * scale;  // to nearest, as encode_int8 does it
}

// Set the residual of a group to acc minus the decoded values. If the scale is NaN, it keeps all
// finite values.
template <ValueType kType>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void keep_group(const float* acc, std::size_t count, float scale,
                                                   float threshold, const std::uint8_t* codes,
                                                   float* __restrict residual) {
  if (scale != scale) {
    for (std::size_t i = 0; i < count; ++i) residual[i] = kept(acc[i], 0);
  } else if (kType == ValueType::two_bit) {
    const float small = two_bit_value(0, scale), large = two_bit_value(1, scale);
    for (std::size_t i = 0; i < count; ++i) {
      const float magnitude = float_of(key_of(acc[i])) > threshold ? large : small;
      residual[i] = acc[i] - float_of(bits_of(magnitude) | (bits_of(acc[i]) & 0x80000000));
    }
  } else if (kType == ValueType::qsgd4) {
    alignas(64) float sent[kGroup];
    dequantize_qsgd4(codes, 0, kGroup, scale, sent);
    for (std::size_t i = 0; i < count; ++i) residual[i] = acc[i] - sent[i];
  } else {
    const float by = scale > 0 ? 1 / scale : 0;
    for (std::size_t i = 0; i < count; ++i) {
      residual[i] = acc[i] - sent_for<kType>(acc[i], scale, by);
    }
  }
}

// Quantise at most kBatch values; whole groups of codes are written.
template <ValueType kType>
PAROPT_TARGET QuantizeCounts quantize_scaled(const float* values, float* residual,
                                             std::size_t count, std::uint64_t seed,
                                             std::uint64_t group, std::uint8_t* scales,
                                             std::uint8_t* codes) {
  alignas(64) float room[kGroup];
  QuantizeCounts counts;
  for (std::size_t first = 0; first < count; first += kGroup, ++group) {
    const std::size_t part = count - first < kGroup ? count - first : kGroup;
    float* rest = residual == nullptr ? nullptr : residual + first;
    const bool plain = PAROPT_LEVEL == 1 && kType == ValueType::sign && !rest && part == kGroup;
    const float* acc = plain ? values + first : accumulate(values + first, rest, part, room);
    const std::uint32_t random = kType == ValueType::qsgd4 ? group_random(seed, group) : 0;
    float threshold = 0;
    const float scale = encode_group<kType>(acc, part, random, codes, threshold);
    store(scales, scale);
    if (scale != scale) counts.nonfinite += count_nonfinite(acc);
    if (rest != nullptr) keep_group<kType>(acc, part, scale, threshold, codes, rest);
    scales += sizeof(float);
    codes += kGroup * code_bits(kType) / 8;
  }
  return counts;
}
