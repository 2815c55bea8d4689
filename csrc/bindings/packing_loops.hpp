// The conversions of packing.hpp; see foreach_isa.hpp. Unlike those of the quantizer they overflow
// to infinity, as NumPy's and PyTorch's do.

template <class Half>
PAROPT_TARGET void widen_all(const Half* halves, std::size_t n, float* out) {
  std::size_t i = 0;
#if PAROPT_LEVEL > 0
  for (; std::is_same_v<Half, Float16> && i + 8 <= n; i += 8) {
    const __m128i eight = _mm_loadu_si128(reinterpret_cast<const __m128i*>(halves + i));
    _mm256_storeu_ps(out + i, _mm256_cvtph_ps(eight));
  }
#endif
  for (; i < n; ++i) out[i] = to_float(Half{halves[i].bits});
}

template <class Half>
PAROPT_TARGET void round_all(const float* values, std::size_t n, Half* out) {
  std::size_t i = 0;
#if PAROPT_LEVEL > 0
  for (; std::is_same_v<Half, Float16> && i + 8 <= n; i += 8) {
    const __m128i eight = _mm256_cvtps_ph(_mm256_loadu_ps(values + i), _MM_FROUND_TO_NEAREST_INT);
    _mm_storeu_si128(reinterpret_cast<__m128i*>(out + i), eight);
  }
#endif
  for (; i < n; ++i) out[i].bits = rounded<Half>(values[i]).bits;
}
