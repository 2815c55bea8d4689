// The loops of topk.cpp; see foreach_isa.hpp and, for the terms, topk.cpp. It needs mask_loops.hpp.

// ---- residual += gradient ----------------------------------------------------------------------

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void accumulate(T* __restrict residual,
                                                   const T* __restrict gradient,
                                                   std::size_t count) {
  for (std::size_t j = 0; j < count; ++j) residual[j] = sum(residual[j], gradient[j]);
}

#if PAROPT_LEVEL > 0

// Eight entries at a time with hardware conversions; the rest as above.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void accumulate(Float16* residual, const Float16* gradient,
                                                   std::size_t count) {
  std::size_t j = 0;
  for (; j + 8 <= count; j += 8) {
    auto* to = reinterpret_cast<__m128i*>(residual + j);
    const auto* from = reinterpret_cast<const __m128i*>(gradient + j);
    const __m256 total =
        _mm256_add_ps(_mm256_cvtph_ps(_mm_loadu_si128(to)), _mm256_cvtph_ps(_mm_loadu_si128(from)));
    _mm_storeu_si128(to, _mm256_cvtps_ph(total, _MM_FROUND_TO_NEAREST_INT));
  }
  for (; j < count; ++j) residual[j] = sum(residual[j], gradient[j]);
}

#elif PAROPT_NEON

PAROPT_TARGET PAROPT_ALWAYS_INLINE void accumulate(Float16* residual, const Float16* gradient,
                                                   std::size_t count) {
  const std::size_t whole = count / 4 * 4;
  for (std::size_t j = 0; j < whole; j += 4) {
    const float32x4_t total = neon::load_float16(residual + j) + neon::load_float16(gradient + j);
    neon::store_float16(residual + j, total);
  }
  for (std::size_t j = whole; j < count; ++j) residual[j] = sum(residual[j], gradient[j]);
}

#endif

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint64_t add_at_least64(T* residual, const T* gradient,
                                                                KeyOf<T> bound) {
  accumulate(residual, gradient, 64);
  return at_least64(residual, bound);
}

#if PAROPT_LEVEL == 2

PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint64_t add_at_least64(float* residual,
                                                                const float* gradient,
                                                                std::uint32_t bound) {
  const __m512i magnitude = _mm512_set1_epi32(0x7fffffff);
  const __m512i least = _mm512_set1_epi32(static_cast<int>(bound));
  std::uint64_t hits = 0;
  for (int j = 0; j < 64; j += 16) {
    const __m512 acc = _mm512_add_ps(_mm512_loadu_ps(residual + j), _mm512_loadu_ps(gradient + j));
    _mm512_storeu_ps(residual + j, acc);
    const __m512i key = _mm512_and_si512(_mm512_castps_si512(acc), magnitude);
    hits |= std::uint64_t{_mm512_cmpge_epu32_mask(key, least)} << j;
  }
  return hits;
}

#elif PAROPT_LEVEL == 1

// The sums are compared in registers: loads of what was just stored would wait for it.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint64_t add_at_least64(float* residual,
                                                                const float* gradient,
                                                                std::uint32_t bound) {
  __m256 sums[8];
  for (int j = 0; j < 8; ++j)
    sums[j] = _mm256_loadu_ps(residual + 8 * j) + _mm256_loadu_ps(gradient + 8 * j);
  for (int j = 0; j < 8; ++j) _mm256_storeu_ps(residual + 8 * j, sums[j]);
  return at_least64(reinterpret_cast<const float*>(sums), bound);
}

#endif

// ---- candidates of a block ---------------------------------------------------------------------

// Prefetch ahead of the cache lines of 64 entries.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_ahead64(const T* x) {
  for (std::size_t j = 0; j < 64; j += 64 / sizeof(T)) fetch_ahead(x + j);
}

// How many bytes ahead a loop prefetches that adds the gradient to the residual. With AVX2, AMD's
// cores gain about 8% from the shorter distance, and Intel's lose as much.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uintptr_t distance_for_sums() {
#if PAROPT_LEVEL == 1
  if (__builtin_cpu_is("amd")) return 512;
#endif
  return 4096;
}

// Prefetch so many bytes ahead of the cache lines of kCount entries of both arrays.
template <std::size_t kCount, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_terms(const T* residual, const T* gradient,
                                                    std::uintptr_t distance) {
  for (const T* x : {residual, gradient}) {
    for (std::size_t line = 0; line < kCount * sizeof(T); line += 64) {
      const std::uintptr_t later = reinterpret_cast<std::uintptr_t>(x) + line + distance;
      __builtin_prefetch(reinterpret_cast<const void*>(later));
    }
  }
}

// List the places of the entries that reach the bound, and return their number. `add_to` is null,
// or x itself to add the gradient first. Writes up to 64 entries past the list.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t locate_in(const T* gradient, T* add_to, const T* x,
                                                         std::size_t count, KeyOf<T> bound,
                                                         std::uint16_t* places) {
  const auto hits = [=](std::size_t i) PAROPT_TARGET __attribute__((always_inline)) {
    fetch_ahead64(x + i);
    return at_least64(x + i, bound);
  };
  const std::uintptr_t distance = distance_for_sums();
  const auto hits_of_sum = [=](std::size_t i) PAROPT_TARGET __attribute__((always_inline)) {
    fetch_terms<64>(add_to + i, gradient + i, distance);
    return add_at_least64(add_to + i, gradient + i, bound);
  };
  const std::size_t tail = count / 64 * 64;
  std::uint16_t* end = add_to == nullptr ? append_ones_of_words<true>(tail, 0, places, hits)
                                         : append_ones_of_words<true>(tail, 0, places, hits_of_sum);
  if (tail < count) {
    if (add_to != nullptr) accumulate(add_to + tail, gradient + tail, count - tail);
    end = append_ones(at_least(x + tail, count - tail, bound), tail, end);
  }
  return static_cast<std::size_t>(end - places);
}

// All callers share these two loops, which take long to compile.
template <class T>
PAROPT_TARGET __attribute__((noinline)) std::size_t locate(const T* gradient, T* add_to,
                                                           std::size_t count, KeyOf<T> bound,
                                                           std::uint16_t* places) {
  return add_to != nullptr ? locate_in(gradient, add_to, add_to, count, bound, places)
                           : locate_in<T>(gradient, nullptr, gradient, count, bound, places);
}

// Copy the entries at the listed places of x, which starts at position `first`. `residual` is null,
// or x itself to set those to 0 whose key is at least `guess`.
template <class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void take(const std::uint16_t* __restrict places, std::size_t m,
                                             const T* x, I first, KeyOf<T> guess,
                                             I* __restrict positions, T* values, T* residual) {
  for (std::size_t i = 0; i < m; ++i) positions[i] = static_cast<I>(first + places[i]);
#pragma GCC unroll 4
  for (std::size_t i = 0; i < m; ++i) {
    values[i] = x[places[i]];
    if (residual != nullptr) {
      residual[places[i]] = key_of(values[i]) >= guess ? T{} : values[i];
    }
  }
}

// Collect the entries of one block whose key is at least `bound` into positions and values, which
// have room for `count`; return their number. With a residual, first add the gradient to it when
// `add` is set, then move the entries whose key is at least `guess` out of it and copy the others.
// Strips keep the entries to copy in the L1 cache while the next ones are prefetched.
template <class T, class I>
PAROPT_TARGET std::size_t collect(const T* gradient, T* residual, bool add, std::size_t count,
                                  I first, KeyOf<T> bound, KeyOf<T> guess, I* positions,
                                  T* values) {
  std::uint16_t places[kStrip + kPlaceSlack];
  std::size_t found = 0;
  for (std::size_t start = 0; start < count; start += kStrip) {
    const std::size_t width = std::min(kStrip, count - start);
    const auto at = static_cast<I>(first + start);
    const T* g = gradient + start;
    std::size_t m;
    if (residual == nullptr) {
      m = locate<T>(g, nullptr, width, bound, places);
      take<T>(places, m, g, at, guess, positions + found, values + found, nullptr);
    } else {
      T* r = residual + start;
      m = locate<T>(add ? g : r, add ? r : nullptr, width, bound, places);
      take<T>(places, m, r, at, guess, positions + found, values + found, r);
    }
    found += m;
  }
  return found;
}

// As collect() with `add`, for many candidates. One pass without a branch moves them by their
// masks, so the memory never idles. It may overwrite all the room for `count` entries.
template <class T, class I>
PAROPT_TARGET std::size_t collect_many(const T* gradient, T* residual, std::size_t count, I first,
                                       KeyOf<T> bound, KeyOf<T> guess, I* positions, T* values) {
  std::size_t i = 0;
  std::size_t found = 0;
  if constexpr (PAROPT_LEVEL > 0 && sizeof(T) >= 4 && sizeof(I) == 4) {
    using Key = std::make_signed_t<KeyOf<T>>;  // the comparisons are signed
    constexpr std::size_t kStep = 16;          // a cache line of positions
    const auto below_bound = static_cast<Key>(bound - 1);
    const auto below_guess = static_cast<Key>(std::max(bound, guess) - 1);
    const std::uintptr_t distance = distance_for_sums();
    Vector<I> at;
    for (std::size_t j = 0; j < kLanes<I>; ++j) at[j] = static_cast<I>(first + j);
    for (; i + kStep <= count; i += kStep) {
      fetch_terms<kStep>(residual + i, gradient + i, distance);
      fetch_ahead(positions + found);
      fetch_ahead(values + found);
#pragma GCC unroll 2
      for (std::size_t j = i; j < i + kStep; j += kLanes<I>) {
        unsigned hits = 0;
        T* end = values + found;
#pragma GCC unroll 2
        for (std::size_t lane = 0; lane < kLanes<I>; lane += kLanes<T>) {
          T* const sums = residual + j + lane;
          const Vector<T> total = load_vector(sums) + load_vector(gradient + j + lane);
          const auto bits = reinterpret_cast<Vector<Key>>(total);
          const Vector<Key> keys = bits & static_cast<Key>(FloatBits<T>::kMagnitude);
          const unsigned mask = mask_above(keys, below_bound);
          store_vector(sums, reinterpret_cast<Vector<T>>(bits & ~(keys > below_guess)));
          end = compress(mask, total, end);
          hits |= mask << lane;
        }
        compress(hits, at, positions + found);
        found = static_cast<std::size_t>(end - values);
        at += static_cast<I>(kLanes<I>);
      }
    }
  }
  return found + collect(gradient + i, residual + i, true, count - i, static_cast<I>(first + i),
                         bound, guess, positions + found, values + found);
}

template <class T>
PAROPT_TARGET std::size_t count_reaching(const T* gradient, T* residual, std::size_t count,
                                         KeyOf<T> bound) {
  std::uint16_t places[kBlock + kPlaceSlack];
  return locate(gradient, residual, count, bound, places);
}

template <class T>
PAROPT_TARGET std::size_t count_nonfinite(const T* x, std::size_t n) {
  std::uint32_t found = 0;  // of one block
  for (std::size_t i = 0; i < n; ++i) found += key_of(x[i]) >= FloatBits<T>::kInfinity;
  return found;
}

// ---- selected entries among candidates
// ------------------------------------------------------------------

// A pool of many candidates has left the caches when the sweep ends.
template <class... T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_lists_ahead(const T*... lists) {
  (fetch_ahead(lists), ...);
}

// Move the candidates that win to `to_positions` and `to_values` (which may be the lists
// themselves) and return their number. In the residual, candidates with a key of at least `guess`
// are 0; correct that to 0 for selected entries and the value for the others.
template <class T, class I>
PAROPT_TARGET std::size_t keep_some(const I* positions, const T* values, std::size_t count,
                                    Cutoff<T>& cut, T* residual, KeyOf<T> guess, I* to_positions,
                                    T* to_values) {
  std::size_t kept = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const I position = positions[i];
    const T value = values[i];
    const KeyOf<T> key = key_of(value);
    const bool tied = key == cut.key && cut.ties > 0;
    const bool wins = key > cut.key || tied;
    cut.ties -= tied;
    if (residual != nullptr && wins != (key >= guess)) residual[position] = wins ? T{} : value;
    if (wins) {
      to_positions[kept] = position;
      to_values[kept++] = value;
    }
  }
  return kept;
}

template <class T, class I>
PAROPT_TARGET std::size_t keep(const I* positions, const T* values, std::size_t count,
                               Cutoff<T>& cut, T* residual, KeyOf<T> guess, I* to_positions,
                               T* to_values, std::size_t) {
  return keep_some(positions, values, count, cut, residual, guess, to_positions, to_values);
}

#if PAROPT_LEVEL == 2

// Branch-free except for ties and wrong guesses: selected entries are compressed to the output,
// which has room for `room` entries. keep_some() writes the last ones.
PAROPT_TARGET std::size_t keep(const std::uint32_t* positions, const float* values,
                               std::size_t count, Cutoff<float>& cut, float* residual,
                               std::uint32_t guess, std::uint32_t* to_positions, float* to_values,
                               std::size_t room) {
  const __m512i magnitude = _mm512_set1_epi32(0x7fffffff);
  const __m512i least = _mm512_set1_epi32(static_cast<int>(cut.key));
  const __m512i guessed = _mm512_set1_epi32(static_cast<int>(guess));
  std::uint32_t wrong_positions[16];
  float right_values[16];
  std::size_t i = 0, kept = 0;
  for (; i + 16 <= count && kept + 16 <= room; i += 16) {
    fetch_lists_ahead(positions + i, values + i, to_positions + kept, to_values + kept);
    const __m512i position = _mm512_loadu_si512(positions + i);
    const __m512i value = _mm512_loadu_si512(values + i);
    const __m512i key = _mm512_and_si512(value, magnitude);
    __mmask16 wins = _mm512_cmpgt_epu32_mask(key, least);
    if (__mmask16 tied = _mm512_cmpeq_epu32_mask(key, least); __builtin_expect(tied != 0, 0)) {
      const auto room_for = static_cast<unsigned>(std::min<std::size_t>(cut.ties, 16));
      tied = static_cast<__mmask16>(_pdep_u32((1u << room_for) - 1, tied));  // the first of them
      wins = static_cast<__mmask16>(wins | tied);
      cut.ties -= static_cast<std::size_t>(__builtin_popcount(tied));
    }
    _mm512_storeu_si512(to_positions + kept, _mm512_mask_compress_epi32(position, wins, position));
    _mm512_storeu_si512(to_values + kept, _mm512_mask_compress_epi32(value, wins, value));
    kept += static_cast<std::size_t>(__builtin_popcount(wins));
    if (residual == nullptr) continue;
    const __mmask16 wrong = wins ^ _mm512_cmpge_epu32_mask(key, guessed);
    if (wrong == 0) continue;
    const __m512i right = _mm512_maskz_mov_epi32(_knot_mask16(wins), value);
    _mm512_storeu_si512(wrong_positions, _mm512_mask_compress_epi32(position, wrong, position));
    _mm512_storeu_si512(right_values, _mm512_mask_compress_epi32(right, wrong, right));
    const int found = __builtin_popcount(wrong);
    for (int j = 0; j < found; ++j) residual[wrong_positions[j]] = right_values[j];
  }
  return kept + keep_some(positions + i, values + i, count - i, cut, residual, guess,
                          to_positions + kept, to_values + kept);
}

#elif PAROPT_LEVEL == 1

PAROPT_TARGET PAROPT_ALWAYS_INLINE unsigned lanes_of(__m256i flags) {
  return static_cast<unsigned>(_mm256_movemask_ps(_mm256_castsi256_ps(flags)));
}

// Store the given lanes next to each other; writes 8 entries.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void compress(__m256i x, unsigned lanes, void* to) {
  const __m128i order = _mm_load_si128(reinterpret_cast<const __m128i*>(kByteOnes.at[lanes]));
  _mm256_storeu_si256(static_cast<__m256i*>(to),
                      _mm256_permutevar8x32_epi32(x, _mm256_cvtepu16_epi32(order)));
}

// As for AVX-512, but keep_some() also takes the vectors with a tie that may win.
PAROPT_TARGET std::size_t keep(const std::uint32_t* positions, const float* values,
                               std::size_t count, Cutoff<float>& cut, float* residual,
                               std::uint32_t guess, std::uint32_t* to_positions, float* to_values,
                               std::size_t room) {
  const __m256i least = _mm256_set1_epi32(static_cast<int>(cut.key));
  const __m256i below_guess = _mm256_set1_epi32(static_cast<int>(guess - 1));
  std::size_t i = 0, kept = 0;
  for (; i + 8 <= count && kept + 8 <= room; i += 8) {
    fetch_lists_ahead(positions + i, values + i, to_positions + kept, to_values + kept);
    const __m256i position = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(positions + i));
    const __m256i value = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(values + i));
    const __m256i key = value & _mm256_set1_epi32(0x7fffffff);
    if (__builtin_expect(lanes_of(_mm256_cmpeq_epi32(key, least)) != 0 && cut.ties > 0, 0)) {
      kept += keep_some(positions + i, values + i, 8, cut, residual, guess, to_positions + kept,
                        to_values + kept);
      continue;
    }
    const unsigned wins = lanes_of(_mm256_cmpgt_epi32(key, least));
    unsigned wrong =
        residual == nullptr ? 0 : wins ^ lanes_of(_mm256_cmpgt_epi32(key, below_guess));
    for (; wrong != 0; wrong &= wrong - 1) {
      const auto j = static_cast<unsigned>(__builtin_ctz(wrong));
      residual[positions[i + j]] = (wins >> j & 1) != 0 ? 0 : values[i + j];
    }
    compress(position, wins, to_positions + kept);
    compress(value, wins, to_values + kept);
    kept += static_cast<std::size_t>(__builtin_popcount(wins));
  }
  return kept + keep_some(positions + i, values + i, count - i, cut, residual, guess,
                          to_positions + kept, to_values + kept);
}

#endif

// ---- keys --------------------------------------------------------------------------------------

template <class T>
PAROPT_TARGET void key_range(const T* values, std::size_t m, KeyOf<T>& least, KeyOf<T>& most) {
  KeyOf<T> low = key_of(values[0]), high = low;
  for (std::size_t i = 1; i < m; ++i) {
    const KeyOf<T> key = key_of(values[i]);
    low = key < low ? key : low;
    high = key > high ? key : high;
  }
  least = low;
  most = high;
}

// Add the number of keys above `key` to `above`, and that of equal ones to `tied`.
template <class T>
PAROPT_TARGET void count_around(const T* values, std::size_t m, KeyOf<T> key, std::size_t& above,
                                std::size_t& tied) {
  for (std::size_t first = 0; first < m; first += kBlock) {
    KeyOf<T> higher = 0, equal = 0;  // as wide as the lanes, which suffices for a block
    for (std::size_t i = first, end = std::min(m, first + kBlock); i < end; ++i) {
      higher += key_of(values[i]) > key;
      equal += key_of(values[i]) == key;
    }
    above += higher, tied += equal;
  }
}

// Count the keys of [least, most] by (key - least) >> shift.
template <class T>
PAROPT_TARGET void histogram(const T* values, std::size_t m, KeyOf<T> least, KeyOf<T> most,
                             unsigned shift, std::size_t* bins) {
  const KeyOf<T> range = most - least;
  for (std::size_t i = 0; i < m; ++i) {
    const KeyOf<T> above = key_of(values[i]) - least;  // wraps to a large number below least
    if (above <= range) ++bins[above >> shift];
  }
}

// Copy the keys of [least, most] to a list and return their number; `above` counts the keys above.
// At most `capacity` keys are listed, but all are counted. The values may be keys, and the list may
// be the same array. Writes up to 16 entries past the capacity.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t narrow_some(const T* values, std::size_t m,
                                                           KeyOf<T> least, KeyOf<T> most,
                                                           KeyOf<T>* list, std::size_t capacity,
                                                           std::size_t& above) {
  std::size_t found = 0;
  for (std::size_t i = 0; i < m; ++i) {
    const KeyOf<T> key = key_of(values[i]);
    list[found < capacity ? found : capacity] = key;
    found += key >= least && key <= most;
    above += key > most;
  }
  return found;
}

template <class T>
PAROPT_TARGET std::size_t narrow(const T* values, std::size_t m, KeyOf<T> least, KeyOf<T> most,
                                 KeyOf<T>* list, std::size_t capacity, std::size_t& above) {
  std::size_t i = 0, found = 0;
#if PAROPT_LEVEL == 2
  if constexpr (sizeof(T) == 4) {
    const __m512i magnitude = _mm512_set1_epi32(static_cast<int>(FloatBits<T>::kMagnitude));
    const __m512i low = _mm512_set1_epi32(static_cast<int>(least));
    const __m512i high = _mm512_set1_epi32(static_cast<int>(most));
    for (; i + 16 <= m; i += 16) {
      fetch_ahead(values + i);
      const __m512i key = _mm512_and_si512(_mm512_loadu_si512(values + i), magnitude);
      const __mmask16 beyond = _mm512_cmpgt_epu32_mask(key, high);
      const __mmask16 inside = _mm512_mask_cmpge_epu32_mask(_knot_mask16(beyond), key, low);
      _mm512_storeu_si512(list + (found < capacity ? found : capacity),
                          _mm512_mask_compress_epi32(key, inside, key));
      found += static_cast<std::size_t>(__builtin_popcount(inside));
      above += static_cast<std::size_t>(__builtin_popcount(beyond));
    }
  }
#elif PAROPT_LEVEL == 1
  if constexpr (sizeof(T) == 4) {
    // The comparisons are signed, and `most` may lie above all keys.
    const __m256i below = _mm256_set1_epi32(static_cast<int>(least - 1));
    const __m256i high =
        _mm256_set1_epi32(static_cast<int>(std::min(most, FloatBits<T>::kMagnitude)));
    std::size_t higher = 0;
    for (; i + 8 <= m; i += 8) {
      fetch_ahead(values + i);
      const __m256i bits = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(values + i));
      const __m256i key = bits & _mm256_set1_epi32(0x7fffffff);
      const unsigned beyond = lanes_of(_mm256_cmpgt_epi32(key, high));
      const unsigned inside = lanes_of(_mm256_cmpgt_epi32(key, below)) & ~beyond;
      compress(key, inside, list + std::min(found, capacity));
      found += static_cast<std::size_t>(__builtin_popcount(inside));
      higher += static_cast<std::size_t>(__builtin_popcount(beyond));
    }
    above += higher;
  }
#endif
  const std::size_t used = found < capacity ? found : capacity;
  return found + narrow_some(values + i, m - i, least, most, list + used, capacity - used, above);
}
