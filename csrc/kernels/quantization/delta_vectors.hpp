// Vectors of float or double for delta_loops.hpp; see foreach_isa.hpp. It needs
// few_bits_loops.hpp.
//
// Codes and sizes have 32 bits in either precision. So the entries of one vector of Floats are
// kParts<T> vectors of T, and one vector of errors, which have half the bits, belongs to two.

namespace delta_rows {

using Longs = std::uint64_t __attribute__((vector_size(sizeof(Floats))));

template <class T>
struct VectorsOf {
  using Values = Floats;
  using Bits = Words;
};

template <>
struct VectorsOf<double> {
  using Values = Doubles;
  using Bits = Longs;
};

template <class T>
using Vec = typename VectorsOf<T>::Values;
template <class T>
using VecBits = typename VectorsOf<T>::Bits;
template <class T>
constexpr std::size_t kLanes = sizeof(Floats) / sizeof(T);
template <class T>
constexpr std::size_t kParts = sizeof(T) / sizeof(float);

template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V vector_at(const void* from) {
  V x;
  std::memcpy(&x, from, sizeof x);
  return x;
}

template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void put(void* to, V x) {
  std::memcpy(to, &x, sizeof x);
}

// The lanes of delta::peak_key. Those between the keys of doubles are zero.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys peak_keys(Floats x) { return magnitudes(x); }
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys peak_keys(Doubles x) {
  return reinterpret_cast<Keys>(reinterpret_cast<Longs>(x) & 0x7fffffff00000000);
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE std::int32_t largest_of(Keys keys) {
  return fold<std::int32_t, true>(&keys);
}

// The larger or the smaller one of a bound and the magnitude of x. A NaN may get lost.
template <bool kLarger, class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V bound_with(V bound, V x) {
#if PAROPT_LEVEL == 2
  constexpr int kOfMagnitudes = kLarger ? 11 : 10;
  if constexpr (std::is_same_v<V, Floats>) {
    return _mm512_maskz_range_ps(0xffff, bound, x, kOfMagnitudes);
  } else {
    return _mm512_maskz_range_pd(0xff, bound, x, kOfMagnitudes);
  }
#else
  const auto sign = reinterpret_cast<Words>(-V{});
  const auto magnitude = reinterpret_cast<V>(reinterpret_cast<Words>(x) & ~sign);
  if constexpr (kLarger) return bound > magnitude ? bound : magnitude;
  return bound < magnitude ? bound : magnitude;
#endif
}

// a * b + c, rounded once or twice. So the product must be exact, or the result only an estimate.
template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V multiply_add(V a, V b, V c) {
#if PAROPT_LEVEL == 2
  if constexpr (std::is_same_v<V, Floats>) {
    return _mm512_fmadd_ps(a, b, c);
  } else {
    return _mm512_fmadd_pd(a, b, c);
  }
#else
  return a * b + c;
#endif
}

// (a + b + 1) / 2, without an overflow.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Pair mean_up(Pair a, Pair b) {
#if PAROPT_LEVEL == 2
  return reinterpret_cast<Pair>(
      _mm512_avg_epu16(reinterpret_cast<__m512i>(a), reinterpret_cast<__m512i>(b)));
#elif PAROPT_LEVEL == 1
  return reinterpret_cast<Pair>(
      _mm256_avg_epu16(reinterpret_cast<__m256i>(a), reinterpret_cast<__m256i>(b)));
#else
  return (a | b) - ((a ^ b) >> 1);
#endif
}

// Whether any bit is set.
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool is_any(Words x) {
#if PAROPT_LEVEL == 2
  return _mm512_test_epi32_mask(reinterpret_cast<__m512i>(x), reinterpret_cast<__m512i>(x)) != 0;
#elif PAROPT_LEVEL == 1
  return !_mm256_testz_si256(reinterpret_cast<__m256i>(x), reinterpret_cast<__m256i>(x));
#else
  const auto halves = reinterpret_cast<Longs>(x);
  return (halves[0] | halves[1]) != 0;
#endif
}

// Toward zero, for magnitudes below 2^31.
template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V truncated(V x) {
  [[maybe_unused]] constexpr int kQuietlyToZero = 11;
  if constexpr (std::is_same_v<V, Floats>) {
    return __builtin_convertvector(__builtin_convertvector(x, Keys), Floats);
  } else {
#if PAROPT_LEVEL == 2
    return _mm512_maskz_roundscale_pd(0xff, x, kQuietlyToZero);
#elif PAROPT_LEVEL == 1
    return _mm256_round_pd(x, kQuietlyToZero);
#else
    for (std::size_t i = 0; i < kLanes<double>; ++i) x[i] = static_cast<std::int32_t>(x[i]);
    return x;
#endif
  }
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void to_parts(Floats x, Floats* parts) { parts[0] = x; }
PAROPT_TARGET PAROPT_ALWAYS_INLINE void to_parts(Floats x, Doubles* parts) {
  widen_to_doubles(x, parts);
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats of_parts(const Floats* parts) { return parts[0]; }
PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats of_parts(const Doubles* parts) {
  return narrow_to_floats(parts[0], parts[1]);
}

// The floats with these upper halves.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void widen_halves(Words halves, Floats* two) {
  widen_pair(reinterpret_cast<Pair>(halves), two);
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void widen_halves(Words halves, Doubles* two) {
#if PAROPT_LEVEL == 2
  const Words first = {0, 0, 0, 1, 0, 2, 0, 3, 0, 4, 0, 5, 0, 6, 0, 7};
  for (std::uint32_t i = 0; i < 2; ++i) {
    two[i] = reinterpret_cast<Doubles>(_mm512_maskz_permutexvar_epi32(
        0xaaaa, reinterpret_cast<__m512i>(first + 8 * i), reinterpret_cast<__m512i>(halves)));
  }
#elif PAROPT_LEVEL == 1
  const __m256i ordered = _mm256_permute4x64_epi64(reinterpret_cast<__m256i>(halves), 0xd8);
  two[0] = reinterpret_cast<Doubles>(_mm256_unpacklo_epi32(_mm256_setzero_si256(), ordered));
  two[1] = reinterpret_cast<Doubles>(_mm256_unpackhi_epi32(_mm256_setzero_si256(), ordered));
#else
  two[0] = reinterpret_cast<Doubles>(Words{0, halves[0], 0, halves[1]});
  two[1] = reinterpret_cast<Doubles>(Words{0, halves[2], 0, halves[3]});
#endif
}

// The upper halves of the lanes of two vectors.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Words upper_halves(Longs first, Longs second) {
#if PAROPT_LEVEL == 2
  const Words odd = {1, 3, 5, 7, 9, 11, 13, 15, 17, 19, 21, 23, 25, 27, 29, 31};
  return reinterpret_cast<Words>(_mm512_permutex2var_epi32(reinterpret_cast<__m512i>(first),
                                                           reinterpret_cast<__m512i>(odd),
                                                           reinterpret_cast<__m512i>(second)));
#elif PAROPT_LEVEL == 1
  const __m256 mixed =
      _mm256_shuffle_ps(reinterpret_cast<__m256>(first), reinterpret_cast<__m256>(second), 0xdd);
  return reinterpret_cast<Words>(_mm256_permute4x64_epi64(reinterpret_cast<__m256i>(mixed), 0xd8));
#else
  const auto low = reinterpret_cast<Words>(first);
  const auto high = reinterpret_cast<Words>(second);
  return Words{low[1], low[3], high[1], high[3]};
#endif
}

// As delta::narrow.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Words narrow_halves(const Floats* two) {
  return reinterpret_cast<Words>(narrow_pair(two));
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE Words narrow_halves(const Doubles* two) {
  return upper_halves(reinterpret_cast<Longs>(two[0]) + 0x80000000,
                      reinterpret_cast<Longs>(two[1]) + 0x80000000);
}

// The masks of the parts as that of one vector of Floats.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Words joined_masks(const Words* parts) { return parts[0]; }
PAROPT_TARGET PAROPT_ALWAYS_INLINE Words joined_masks(const Longs* parts) {
  return upper_halves(parts[0], parts[1]);
}

// Ask for the lines of one vector of Floats in the next row. Further rows of so many arrays would
// push each other out of the cache.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_later(const T* block, std::size_t vector) {
  constexpr std::size_t kBytes = kFloats * sizeof(T);
  if (vector * kBytes % 64 != 0) return;
  const std::uintptr_t later = reinterpret_cast<std::uintptr_t>(block) + kRow * sizeof(T);
  for (std::size_t line = 0; line < kBytes; line += 64) {
    __builtin_prefetch(reinterpret_cast<const void*>(later + vector * kBytes + line));
  }
}

}  // namespace delta_rows
