// The loops of strided.cpp; see foreach_isa.hpp. An array has the type S, and the vector T.

// A factor of 1 is not applied: a thread that flushes subnormal numbers would lose them.
template <class S, class T, bool kScales>
PAROPT_TARGET void read_run(char* array, std::ptrdiff_t stride, std::size_t n, char* vector,
                            double factor) {
  const S* const in = reinterpret_cast<S*>(array);
  T* const out = reinterpret_cast<T*>(vector);
  const T scale = static_cast<T>(factor);
  std::size_t i = 0;
  if (stride != sizeof(S)) {
    for (; i < n; ++i) {
      const T x =
          value_at<T>(reinterpret_cast<S*>(array + static_cast<std::ptrdiff_t>(i) * stride));
      out[i] = kScales ? x * scale : x;
    }
    return;
  }
#if PAROPT_LEVEL > 0
  if constexpr (std::is_same_v<S, Float16> && std::is_same_v<T, float>) {
    for (; i + 8 <= n; i += 8) {
      const __m256 x = _mm256_cvtph_ps(_mm_loadu_si128(reinterpret_cast<const __m128i*>(in + i)));
      _mm256_storeu_ps(out + i, kScales ? x * scale : x);
    }
  }
#endif
  for (; i + kGroup <= n; i += kGroup) {
    for (std::size_t j = 0; j < kGroup; j += 64 / sizeof(S)) fetch_ahead(in + i + j);
#pragma GCC ivdep
    for (std::size_t j = 0; j < kGroup; ++j) {
      out[i + j] = kScales ? value_at<T>(in + i + j) * scale : value_at<T>(in + i + j);
    }
  }
  for (; i < n; ++i) out[i] = kScales ? value_at<T>(in + i) * scale : value_at<T>(in + i);
}

template <class S, class T>
PAROPT_TARGET void write_run(char* array, std::ptrdiff_t stride, std::size_t n, char* vector,
                             double) {
  const T* const in = reinterpret_cast<T*>(vector);
  S* const out = reinterpret_cast<S*>(array);
  std::size_t i = 0;
#if PAROPT_LEVEL > 0
  if constexpr (std::is_same_v<S, Float16> && std::is_same_v<T, float>) {
    for (; stride == sizeof(S) && i + 8 <= n; i += 8) {
      const __m128i eight = _mm256_cvtps_ph(_mm256_loadu_ps(in + i), _MM_FROUND_TO_NEAREST_INT);
      _mm_storeu_si128(reinterpret_cast<__m128i*>(out + i), eight);
    }
  }
  if constexpr (std::is_same_v<S, BFloat16> && std::is_same_v<T, float>) {
    for (; stride == sizeof(S) && i + 16 <= n; i += 16) {
      using Words = std::uint32_t __attribute__((vector_size(32)));
      const __m256 x = _mm256_loadu_ps(in + i), y = _mm256_loadu_ps(in + i + 8);
      if (_mm256_movemask_ps(_mm256_cmp_ps(x, y, _CMP_UNORD_Q))) break;  // rounded() knows NaN
      Words both[] = {reinterpret_cast<Words>(x), reinterpret_cast<Words>(y)};
      for (Words& bits : both) bits = (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
      const __m256i mixed = _mm256_packus_epi32(reinterpret_cast<__m256i>(both[0]),
                                                reinterpret_cast<__m256i>(both[1]));
      _mm256_storeu_si256(reinterpret_cast<__m256i*>(out + i),
                          _mm256_permute4x64_epi64(mixed, 0xd8));
      fetch_ahead(out + i);
    }
  }
#endif
  for (; stride == sizeof(S) && i + kGroup <= n; i += kGroup) {
    for (std::size_t j = 0; j < kGroup; j += 64 / sizeof(S)) fetch_ahead(out + i + j);
#pragma GCC ivdep
    for (std::size_t j = 0; j < kGroup; ++j) assign(out + i + j, in[i + j]);
  }
  for (; i < n; ++i) {
    assign(reinterpret_cast<S*>(array + static_cast<std::ptrdiff_t>(i) * stride), in[i]);
  }
}

// Transpose kSquare lines of as many entries. The lines of each side are so many bytes apart.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void transpose_square(const char* from, std::ptrdiff_t from_step,
                                                         char* to, std::ptrdiff_t to_step) {
  const auto in = [&](int i) { return reinterpret_cast<const T*>(from + i * from_step); };
  const auto out = [&](int i) { return reinterpret_cast<T*>(to + i * to_step); };
#if PAROPT_LEVEL > 0
  if constexpr (std::is_same_v<T, float>) {
    // The loads exchange the halves of the registers, which spares a third of the shuffles.
    for (int half = 0; half < 8; half += 4) {
      __m256 x[4];
      for (int i = 0; i < 4; ++i) {
        x[i] = _mm256_insertf128_ps(_mm256_castps128_ps256(_mm_loadu_ps(in(i) + half)),
                                    _mm_loadu_ps(in(i + 4) + half), 1);
      }
      const __m256 a = _mm256_unpacklo_ps(x[0], x[1]), b = _mm256_unpacklo_ps(x[2], x[3]);
      const __m256 c = _mm256_unpackhi_ps(x[0], x[1]), d = _mm256_unpackhi_ps(x[2], x[3]);
      _mm256_storeu_ps(out(half), _mm256_shuffle_ps(a, b, 0x44));
      _mm256_storeu_ps(out(half + 1), _mm256_shuffle_ps(a, b, 0xee));
      _mm256_storeu_ps(out(half + 2), _mm256_shuffle_ps(c, d, 0x44));
      _mm256_storeu_ps(out(half + 3), _mm256_shuffle_ps(c, d, 0xee));
    }
    return;
  }
#endif
  for (std::size_t j = 0; j < kSquare; ++j) {
    for (std::size_t i = 0; i < kSquare; ++i) out(j)[i] = in(i)[j];
  }
}

// The same for a matrix of kSquare columns and kMore further ones. Squares at the end may overlap.
template <class T, bool kReads, int kMore = 0>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void transpose_strip(char* own, std::ptrdiff_t stride,
                                                        std::size_t rows, char* row,
                                                        std::ptrdiff_t width) {
  constexpr int kColumns = kSquare + kMore;
  const std::ptrdiff_t ahead = (kMore ? kColumns : 2 * kColumns) * stride;
  for (std::size_t left = rows, step; true; own += step * sizeof(T), row += step * width) {
    if (left & kSquare) {
      for (int j = 0; j < kColumns; ++j) fetch(own, ahead + j * stride + 32);
    }
    if (!kMore && reinterpret_cast<std::uintptr_t>(row) & 32) {  // in every other strip
      for (std::size_t i = 0; i < kSquare; ++i) fetch(row, i * width + 64);
    }
    kReads ? transpose_square<T>(own, stride, row, width)
           : transpose_square<T>(row, width, own, stride);
    for (std::size_t i = 0; kMore && i < kSquare; ++i) {
      T& entry = reinterpret_cast<T*>(own + (kColumns - 1) * stride)[i];
      T& place = reinterpret_cast<T*>(row + i * width)[kSquare];
      kReads ? place = entry : entry = place;
    }
    if (left == kSquare) return;
    step = std::min(kSquare, left - kSquare), left -= step;
  }
}

// Copy between `count` contiguous columns and at least kSquare rows of the vector. The columns are
// `stride` bytes apart, and the rows `width`.
template <class T, bool kReads>
PAROPT_TARGET void transpose(char* columns, std::ptrdiff_t stride, std::ptrdiff_t count,
                             std::size_t rows, char* vector, std::ptrdiff_t width) {
  constexpr std::ptrdiff_t kSide = kSquare, kItem = sizeof(T);
  // The kernel of a convolution over 3 x 3 in channels_last.
  if (count == 9 && width == 9 * kItem) {
    return transpose_strip<T, kReads, 1>(columns, stride, rows, vector, 9 * kItem);
  }
  for (std::ptrdiff_t next = 0; count >= kSide && next < count; next += kSide) {
    const std::ptrdiff_t j = std::min(next, count - kSide);
    transpose_strip<T, kReads>(columns + j * stride, stride, rows, vector + j * kItem, width);
  }
  for (std::ptrdiff_t j = 0; count < kSide && j < count; ++j) {
    const auto run = kReads ? write_run<T, T> : read_run<T, T, false>;
    run(vector + j * kItem, width, rows, columns + j * stride, 1);
  }
}

template <class S, class T>
Loops loops_for(bool reads, bool scales) {
  if (!reads) return {write_run<S, T>, transpose<T, false>};
  return {scales ? read_run<S, T, true> : read_run<S, T, false>, transpose<T, true>};
}
