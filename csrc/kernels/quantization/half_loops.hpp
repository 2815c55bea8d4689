// The loops of quantize.cpp for 16-bit floats (halves); see foreach_isa.hpp. Each value is read
// once and its half is written directly to the output, since memory traffic dominates.

template <class Half>
PAROPT_TARGET void dequantize_half(const std::uint8_t* data, std::size_t count, float* out) {
  std::size_t i = 0;
#if PAROPT_LEVEL > 0
  if constexpr (std::is_same_v<Half, Float16>) {
    for (; i + 8 <= count; i += 8) {
      const auto* eight = reinterpret_cast<const __m128i*>(data + 2 * i);
      _mm256_storeu_ps(out + i, _mm256_cvtph_ps(_mm_loadu_si128(eight)));
    }
  }
#elif PAROPT_NEON
  if constexpr (std::is_same_v<Half, Float16>) {
    for (; i < count / 8 * 8; i += 8) {
      const float16x8_t eight = vreinterpretq_f16_u8(vld1q_u8(data + 2 * i));
      vst1q_f32(out + i, vcvt_f32_f16(vget_low_f16(eight)));
      vst1q_f32(out + i + 4, vcvt_high_f32_f16(eight));
    }
  }
#endif
  for (; i < count; ++i) out[i] = to_float(Half{load<std::uint16_t>(data + 2 * i)});
}

template <class Half>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void halves_of(const float* x, std::uint8_t* __restrict out) {
  for (std::size_t i = 0; i < kGroup; ++i) store(out + 2 * i, rounded<Half>(x[i]).bits);
}

// As halves_of, for any group: a finite value that would round to infinity saturates.
template <class Half>
PAROPT_TARGET void tamed_halves_of(const float* x, std::uint8_t* out, QuantizeCounts& counts) {
  for (std::size_t i = 0; i < kGroup; ++i) {
    const std::uint32_t key = key_of(x[i]);
    const bool finite = key < FloatBits<float>::kInfinity;
    const bool beyond = finite && key >= HalfRange<Half>::kBeyond;
    counts.saturated += beyond;
    counts.nonfinite += !finite;
    const float largest = float_of(HalfRange<Half>::kLargest | (bits_of(x[i]) & 0x80000000));
    store(out + 2 * i, rounded<Half>(beyond ? largest : x[i]).bits);
  }
}

#if PAROPT_LEVEL == 1

// Round 16 values. A lane of `most` passes kLastSafe if one of them may be beyond the range.
template <class Half>
PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i halves_of(__m256 first, __m256 second, __m256i& most) {
  const __m256i magnitude = _mm256_set1_epi16(0x7fff);
  if constexpr (std::is_same_v<Half, Float16>) {
    const __m256i halves = _mm256_set_m128i(_mm256_cvtps_ph(second, _MM_FROUND_TO_NEAREST_INT),
                                            _mm256_cvtps_ph(first, _MM_FROUND_TO_NEAREST_INT));
    most = _mm256_max_epi16(most, halves & magnitude);
    return halves;
  }
  const __m256i split = _mm256_broadcastsi128_si256(
      _mm_setr_epi8(0, 1, 4, 5, 8, 9, 12, 13, 2, 3, 6, 7, 10, 11, 14, 15));
  const __m256i a = _mm256_shuffle_epi8(_mm256_castps_si256(first), split);
  const __m256i b = _mm256_shuffle_epi8(_mm256_castps_si256(second), split);
  const __m256i low = _mm256_unpacklo_epi64(a, b), high = _mm256_unpackhi_epi64(a, b);
  const __m256i key = high & magnitude;
  most = _mm256_max_epi16(most, key);
  // To nearest even: the top bit of this mean is the carry of low + 0x7fff + (high & 1).
  const __m256i mean = _mm256_avg_epu16(low, key | _mm256_set1_epi16(0x7ffe));
  return _mm256_permute4x64_epi64(_mm256_add_epi16(high, _mm256_srli_epi16(mean, 15)), 0xd8);
}

template <class Half>
constexpr short kLastSafe = FloatBits<Half>::kInfinity - 2;

template <class Half>
PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256 floats_of(__m128i halves) {
  if constexpr (std::is_same_v<Half, Float16>) return _mm256_cvtph_ps(halves);
  return _mm256_castsi256_ps(_mm256_slli_epi32(_mm256_cvtepu16_epi32(halves), 16));
}

// Encode a group in one pass. Return false, with a wrong result, if a value may be out of range.
template <class Half>
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool encode_in_range(const float* acc, float* residual,
                                                        std::uint8_t* out) {
  __m256i most = {};
#pragma GCC unroll 2
  for (std::size_t i = 0; i < kGroup; i += 16) {
    const __m256 first = _mm256_loadu_ps(acc + i), second = _mm256_loadu_ps(acc + i + 8);
    const __m256i halves = halves_of<Half>(first, second, most);
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(out + 2 * i), halves);
    if (residual == nullptr) continue;
    _mm256_storeu_ps(residual + i, first - floats_of<Half>(_mm256_castsi256_si128(halves)));
    _mm256_storeu_ps(residual + i + 8,
                     second - floats_of<Half>(_mm256_extracti128_si256(halves, 1)));
  }
  return _mm256_movemask_epi8(_mm256_cmpgt_epi16(most, _mm256_set1_epi16(kLastSafe<Half>))) == 0;
}

// The same for kBatch values without a residual. From the caches, the hardware fetches the input in
// time, but not the lines of the output.
template <class Half, bool kStream>
PAROPT_TARGET bool encode_batch(const float* x, std::uint8_t* out) {
  __m256i most = {};
  for (const float* end = x + kBatch; x < end; x += 32, out += 64) {
    if (!kStream) fetch_ahead(out);
    for (std::size_t i = 0; i < 32; i += 16) {
      if (kStream) fetch_ahead(x + i);
      const __m256i halves =
          halves_of<Half>(_mm256_loadu_ps(x + i), _mm256_loadu_ps(x + i + 8), most);
      auto* to = reinterpret_cast<__m256i*>(out + 2 * i);
      kStream ? _mm256_stream_si256(to, halves) : _mm256_storeu_si256(to, halves);
    }
  }
  return _mm256_movemask_epi8(_mm256_cmpgt_epi16(most, _mm256_set1_epi16(kLastSafe<Half>))) == 0;
}

#elif PAROPT_NEON

// As for AVX2. It declines bfloat16, whose plain loops the compiler vectorizes.
template <class Half>
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool encode_in_range(const float* acc, float* residual,
                                                        std::uint8_t* out) {
  if (!std::is_same_v<Half, Float16>) return false;
  uint16x8_t most = {};
#pragma GCC unroll 4
  for (std::size_t i = 0; i < kGroup; i += 8) {
    const float32x4_t first = vld1q_f32(acc + i), second = vld1q_f32(acc + i + 4);
    const float16x8_t halves = vcvt_high_f16_f32(vcvt_f16_f32(first), second);
    most = vmaxq_u16(most, vreinterpretq_u16_f16(halves) & 0x7fff);
    vst1q_u8(out + 2 * i, vreinterpretq_u8_f16(halves));
    if (residual == nullptr) continue;
    vst1q_f32(residual + i, first - vcvt_f32_f16(vget_low_f16(halves)));
    vst1q_f32(residual + i + 4, second - vcvt_high_f32_f16(halves));
  }
  return vmaxvq_u16(most) < FloatBits<Float16>::kInfinity;
}

#endif

// Encode a group. With `stream`, stores bypass the caches and `out` is aligned to a cache line.
template <class Half>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void encode_half(const float* x, float* residual,
                                                    std::uint8_t* out, bool stream,
                                                    QuantizeCounts& counts) {
  alignas(64) float room[kGroup], sent[kGroup];
  alignas(64) std::uint8_t buffer[2 * kGroup];
  std::uint8_t* halves = stream ? buffer : out;
  const float* acc = accumulate(x, residual, kGroup, room);
#if PAROPT_LEVEL == 1 || PAROPT_NEON
  if (__builtin_expect(encode_in_range<Half>(acc, residual, halves), 1)) {
    if (stream) stream_bytes(out, buffer, sizeof buffer);
    return;
  }
#endif
  if (largest_key(acc) < HalfRange<Half>::kBeyond) {
    halves_of<Half>(acc, halves);
  } else {
    tamed_halves_of<Half>(acc, halves, counts);
  }
  if (stream) stream_bytes(out, buffer, sizeof buffer);
  if (residual == nullptr) return;
  dequantize_half<Half>(halves, kGroup, sent);
  keep(acc, sent, kGroup, residual);
}

// Encode less than a group, padded with zeros.
template <class Half>
PAROPT_TARGET void encode_half_part(const float* x, float* residual, std::size_t count,
                                    std::uint8_t* out, QuantizeCounts& counts) {
  float values[kGroup] = {}, rest[kGroup] = {};
  std::uint8_t halves[2 * kGroup];
  std::memcpy(values, x, count * sizeof(float));
  if (residual != nullptr) std::memcpy(rest, residual, count * sizeof(float));
  encode_half<Half>(values, residual == nullptr ? nullptr : rest, halves, false, counts);
  std::memcpy(out, halves, 2 * count);
  if (residual != nullptr) std::memcpy(residual, rest, count * sizeof(float));
}

// Quantise `count` values; with `stream` the stores bypass the caches. If the address of `out` is
// even, groups begin at its cache lines, so that no store touches two lines.
template <class Half>
PAROPT_TARGET QuantizeCounts quantize_half(const float* values, float* residual, std::size_t count,
                                           std::uint8_t* out, bool stream) {
  const std::size_t to_line = -reinterpret_cast<std::uintptr_t>(out) % 64;
  const bool even = to_line % 2 == 0;
  stream = stream && even;
  QuantizeCounts counts;
  std::size_t part = even && to_line > 0 ? to_line / 2 : kGroup;
  [[maybe_unused]] bool usual = residual == nullptr;
  for (std::size_t first = 0; first < count; first += part, part = kGroup) {
#if PAROPT_LEVEL == 1
    while (usual && part == kGroup && count - first > kBatch) {
      usual = stream ? encode_batch<Half, true>(values + first, out + 2 * first)
                     : encode_batch<Half, false>(values + first, out + 2 * first);
      if (usual) first += kBatch;
    }
#endif
    part = std::min(part, count - first);
    float* rest = residual == nullptr ? nullptr : residual + first;
    if (part == kGroup) {
      encode_half<Half>(values + first, rest, out + 2 * first, stream, counts);
    } else {
      encode_half_part<Half>(values + first, rest, part, out + 2 * first, counts);
    }
  }
  return counts;
}
