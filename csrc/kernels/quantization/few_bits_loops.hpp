// The work of few_bits.cpp on one row; see foreach_isa.hpp. It needs vector_loops.hpp.
//
// Sums are of whole numbers below 2^24, so every width of vector gives the same bits.

using few_bits::kRow;
using few_bits::Layout;
using few_bits::Records;
constexpr std::size_t kRowVectors = kRow / kFloats;
// The bfloat16 numbers of two vectors of floats. Work on them takes half the instructions.
using Pair = std::uint16_t __attribute__((vector_size(sizeof(Floats))));

// Adding it rounds a small number to a whole one, ties to even, whose value is then in the low
// bits.
constexpr float kRounder = 0x1.8p23f;

// The processor's own prefetching stops at the end of each page, and while a row is in the cache.
// So each pass over a row asks for the entries of a later one, a line at a time.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_later_row(const T* row, std::size_t vector) {
  constexpr std::size_t kRowsAhead = 6;
  if (vector * kFloats * sizeof(T) % 64 != 0) return;
  const std::size_t ahead = (kRowsAhead * kRow + vector * kFloats) * sizeof(T);
  for (std::size_t line = 0; line < kFloats * sizeof(T); line += 64) {
    const std::uintptr_t later = reinterpret_cast<std::uintptr_t>(row) + ahead + line;
    __builtin_prefetch(reinterpret_cast<const void*>(later));
  }
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats as_floats(Keys bits) {
  return reinterpret_cast<Floats>(bits);
}
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys magnitudes(Floats x) {
  return reinterpret_cast<Keys>(x) & 0x7fffffff;
}
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys larger(Keys a, Keys b) { return a > b ? a : b; }
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys keys_of(float x) {
  return Keys{} + static_cast<std::int32_t>(bits_of(x));
}

// The largest of the numbers in a vector, or their sum, by halves.
template <class T, bool kLargest, std::size_t kBytes = sizeof(Floats)>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T fold(const void* vector) {
  if constexpr (kBytes == sizeof(T)) {
    return load<T>(static_cast<const std::uint8_t*>(vector));
#if PAROPT_LEVEL > 0
  } else if constexpr (kBytes == 16 && kLargest && std::is_same_v<T, std::uint16_t>) {
    const __m128i inverted = ~_mm_loadu_si128(static_cast<const __m128i*>(vector));
    return static_cast<T>(~_mm_cvtsi128_si32(_mm_minpos_epu16(inverted)));
#endif
  } else {
    typedef T Half __attribute__((vector_size(kBytes / 2)));
    Half low, high;
    std::memcpy(&low, vector, sizeof low);
    std::memcpy(&high, static_cast<const char*>(vector) + sizeof low, sizeof high);
#if PAROPT_LEVEL == 2
    if constexpr (kBytes == 64) {  // the compiler would take the halves through the memory
      const __m512i whole = _mm512_loadu_si512(vector);
      low = reinterpret_cast<Half>(_mm512_maskz_extracti64x4_epi64(0xff, whole, 0));
      high = reinterpret_cast<Half>(_mm512_maskz_extracti64x4_epi64(0xff, whole, 1));
    }
#endif
    const Half both = kLargest ? (low > high ? low : high) : low + high;
    return fold<T, kLargest, kBytes / 2>(&both);
  }
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE float sum_of(Floats x) { return fold<float, false>(&x); }

PAROPT_TARGET PAROPT_ALWAYS_INLINE Pair load_pair(const void* from) {
  Pair pair;
  std::memcpy(&pair, from, sizeof pair);
  return pair;
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void widen_pair(Pair pair, Floats* two) {
#if PAROPT_LEVEL == 1
  const __m256i ordered = _mm256_permute4x64_epi64(reinterpret_cast<__m256i>(pair), 0xd8);
  two[0] = reinterpret_cast<Floats>(_mm256_unpacklo_epi16(_mm256_setzero_si256(), ordered));
  two[1] = reinterpret_cast<Floats>(_mm256_unpackhi_epi16(_mm256_setzero_si256(), ordered));
#elif PAROPT_LEVEL == 2
  // One shuffle of 16-bit words for each vector, which zeroes the low halves.
  const Words first = Words{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15} << 16;
  for (std::uint32_t i = 0; i < 2; ++i) {
    const auto from = reinterpret_cast<__m512i>(first + (16 * i << 16));
    two[i] = reinterpret_cast<Floats>(
        _mm512_maskz_permutexvar_epi16(0xaaaaaaaa, from, reinterpret_cast<__m512i>(pair)));
  }
#else
  Halves halves[2];
  std::memcpy(halves, &pair, sizeof pair);
  for (int i = 0; i < 2; ++i)
    two[i] = reinterpret_cast<Floats>(__builtin_convertvector(halves[i], Words) << 16);
#endif
}

// Join two vectors of numbers below 2^16.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Pair join(Words first, Words second) {
#if PAROPT_LEVEL == 1
  const __m256i packed =
      _mm256_packus_epi32(reinterpret_cast<__m256i>(first), reinterpret_cast<__m256i>(second));
  return reinterpret_cast<Pair>(_mm256_permute4x64_epi64(packed, 0xd8));
#else
  const Halves halves[] = {__builtin_convertvector(first, Halves),
                           __builtin_convertvector(second, Halves)};
  return load_pair(halves);
#endif
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE Pair narrow_pair(const Floats* two) {
  const Words first = reinterpret_cast<Words>(two[0]) + 0x8000;
  const Words second = reinterpret_cast<Words>(two[1]) + 0x8000;
#if PAROPT_LEVEL == 2
  const Words counts = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
  const auto high_halves = reinterpret_cast<__m512i>(counts * 0x00040004 + 0x00030001);
  return reinterpret_cast<Pair>(_mm512_permutex2var_epi16(
      reinterpret_cast<__m512i>(first), high_halves, reinterpret_cast<__m512i>(second)));
#else
  return join(first >> 16, second >> 16);
#endif
}

// The sizes of the entries of a row: about the roots of their squares.
struct Sizes {
  Pair floor;
  bool known;
  std::uint16_t largest_root;

  PAROPT_TARGET PAROPT_ALWAYS_INLINE explicit Sizes(const std::uint16_t* square) {
    Pair largest{};
#pragma GCC unroll 32
    for (std::size_t i = 0; i < kRow; i += 2 * kFloats) {
      const Pair next = load_pair(square + i);
      largest = next > largest ? next : largest;
    }
    const std::uint16_t top = fold<std::uint16_t, true>(&largest);
    floor = Pair{} + few_bits::floor_of(top), known = top > 0;
    largest_root = known ? (top + few_bits::kOne) >> 1 : few_bits::kOne;
  }

  PAROPT_TARGET PAROPT_ALWAYS_INLINE void of(Pair squares, Floats* two) const {
    widen_pair(((squares > floor ? squares : floor) + few_bits::kOne) >> 1, two);
  }
};

// A row in units of its sizes, before it is quantised.
struct Scaled {
  Floats x[kRowVectors], size[kRowVectors];
  bool known;
};

// The planes of a record, while codes are added.
template <int kBits>
struct Planes {
  using L = Layout<kBits>;
  static constexpr std::size_t kLow = L::kWords / kFloats, kHigh = L::kHighWords / kFloats;
  Words low[kLow] = {}, high[kHigh + 1] = {};

  // Take the levels of the i-th vector of the row.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void add(std::size_t i, Words level) {
    low[i % kLow] += (kBits == 3 ? level & 3 : level) << (i / kLow * L::kWidth);
    if constexpr (kBits == 3) high[i % kHigh] |= (level >> 2 & 1) << (i / kHigh);
  }

  // `excess` is what each level had beyond its bits.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void write(std::uint32_t excess, std::uint8_t* record) {
    for (Words& words : low) words -= excess * (0xffffffff / ((1u << L::kWidth) - 1));
    std::memcpy(record + L::kLowAt, low, sizeof low);
    if constexpr (kBits == 3) {
      Pair words[(kHigh + 1) / 2];
      for (std::size_t i = 0; i < kHigh; i += 2) words[i / 2] = join(high[i], high[i + 1]);
      std::memcpy(record + L::kHighAt, words, 2 * L::kHighWords);
    }
  }
};

// A number in [0, 1) that is a hash of a magnitude.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats draw_for(Floats magnitude) {
  const Words hash = reinterpret_cast<Words>(magnitude) * few_bits::kDrawFactor >> 8;
  return __builtin_convertvector(reinterpret_cast<Keys>(hash), Floats) * few_bits::kDrawUnit;
}

// Raise a number below 1 to 1, with the probability of its magnitude.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats lifted(Floats x) {
  const Keys key = magnitudes(x), one = keys_of(1);
  const Floats draw = draw_for(as_floats(key));
  const Keys sign = reinterpret_cast<Keys>(x) ^ key;
#if PAROPT_LEVEL == 2
  return as_floats((draw < as_floats(key) ? larger(key, one) : key) | sign);
#else
  return as_floats(larger(key, (draw < as_floats(key)) & one) | sign);  // a blend takes longer
#endif
}

// Write the codes of the block that begins at a vector, and return its scale. Meanwhile it
// prefetches the rows after any `upcoming` ones.
template <int kBits, class... T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint16_t code_block(const Floats* x, std::size_t first,
                                                            few_bits::Peak peak, bool lifts,
                                                            Floats* codes, Planes<kBits>& planes,
                                                            const T*... upcoming) {
  constexpr std::size_t kVectors = Layout<kBits>::kBlock / kFloats;
  constexpr float kToLevel = kRounder + Layout<kBits>::kZero;
  const float to_grid = peak.to_grid(), to_code = Layout<kBits>::kReach / peak.value;
  Floats grid[kVectors], energy{}, dot{};
#pragma GCC unroll 32
  for (std::size_t i = first; i < first + kVectors; ++i) {
    (fetch_later_row(upcoming, i), ...);
    const Floats rounded = grid[i - first] = x[i] * to_grid + kRounder - kRounder;
    energy += rounded * rounded;
    if constexpr (kBits != 2) {
      const Floats exact = x[i] * to_code, level = (lifts ? lifted(exact) : exact) + kToLevel;
      planes.add(i, reinterpret_cast<Words>(level));
      dot += rounded * (codes[i] = level - kToLevel);
    }
  }
  const float total = sum_of(energy);
  if constexpr (kBits == 2) {
#pragma GCC unroll 16
    for (std::size_t i = first; i < first + kVectors; ++i) {
      const Floats rounded = grid[i - first];
      const Keys code =
          (rounded * rounded > total / 64 ? keys_of(few_bits::kLargeCode) : keys_of(1)) |
          (reinterpret_cast<Keys>(x[i]) & keys_of(-0.0f));
      planes.add(i, reinterpret_cast<Words>(code) >> 30);
      dot += rounded * (codes[i] = as_floats(code));
    }
  }
  return peak.scale(total, sum_of(dot), to_grid);
}

#if PAROPT_LEVEL == 1

// Round two vectors to whole numbers of 16 bits. Their order is that of a pack, which an unpack
// undoes.
PAROPT_TARGET PAROPT_ALWAYS_INLINE __m256i rounded_pair(Floats first, Floats second) {
  return _mm256_packs_epi32(_mm256_cvtps_epi32(first), _mm256_cvtps_epi32(second));
}

// Do what code_block() does at four bits if it lifts, but with the magnitudes as whole numbers of
// 16 bits, which halves most of the work. `halves` get the block's half of each word of the plane.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint16_t code_nibbles(const Floats* x, std::size_t first,
                                                              few_bits::Peak peak, __m256i* halves,
                                                              const T* upcoming) {
  constexpr std::size_t kVectors = Layout<4>::kBlock / kFloats;
  const float to_grid = peak.to_grid();
  const float to_code = Layout<4>::kReach / peak.value;
  __m256i energy = {};
  __m256i dot = {};
  for (int j = 0; j < 2; ++j) halves[j] = _mm256_set1_epi16(static_cast<short>(0x8888));
#pragma GCC unroll 8
  for (std::size_t i = 0; i < kVectors; i += 2) {
    fetch_later_row(upcoming, first + i);
    fetch_later_row(upcoming, first + i + 1);
    const Floats* two = x + first + i;
    const Floats size[] = {as_floats(magnitudes(two[0])), as_floats(magnitudes(two[1]))};
    const Floats exact[] = {size[0] * to_code, size[1] * to_code};
    const __m256i grid = rounded_pair(size[0] * to_grid, size[1] * to_grid);
    const __m256i is_lifted =
        _mm256_packs_epi32(reinterpret_cast<__m256i>(draw_for(exact[0]) < exact[0]),
                           reinterpret_cast<__m256i>(draw_for(exact[1]) < exact[1]));
    const __m256i code =
        _mm256_max_epi16(rounded_pair(exact[0], exact[1]), _mm256_abs_epi16(is_lifted));
    energy = _mm256_add_epi32(energy, _mm256_madd_epi16(grid, grid));
    dot = _mm256_add_epi32(dot, _mm256_madd_epi16(grid, code));
    const __m256i signs =
        _mm256_packs_epi32(reinterpret_cast<__m256i>(two[0]), reinterpret_cast<__m256i>(two[1]));
    const __m256i nibble = _mm256_slli_epi16(_mm256_sign_epi16(code, signs), i / 4 * 4);
    halves[i / 2 % 2] = _mm256_add_epi16(halves[i / 2 % 2], nibble);
  }
  return peak.scale(static_cast<float>(fold<std::int32_t, false>(&energy)),
                    static_cast<float>(fold<std::int32_t, false>(&dot)), to_grid);
}

// Write the record of four bits for a row in units of its sizes, whose blocks have these peaks.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void write_nibbles(Floats* x, const float* peaks,
                                                      std::uint8_t* record, const T* upcoming) {
  constexpr std::size_t kVectors = Layout<4>::kBlock / kFloats;
  __m256i halves[2][2];
  std::uint16_t scales[2];
#pragma GCC unroll 2
  for (std::size_t block = 0; block < 2; ++block) {
    const few_bits::Peak peak(peaks[block]);
    if (!peak.usable) std::fill_n(x + block * kVectors, kVectors, Floats{});
    scales[block] = code_nibbles(x, block * kVectors, peak, halves[block], upcoming);
  }
  std::memcpy(record, scales, sizeof scales);
  auto* words = reinterpret_cast<__m256i*>(record + Layout<4>::kLowAt);
  for (int j = 0; j < 2; ++j) {
    _mm256_storeu_si256(words + 2 * j, _mm256_unpacklo_epi16(halves[0][j], halves[1][j]));
    _mm256_storeu_si256(words + 2 * j + 1, _mm256_unpackhi_epi16(halves[0][j], halves[1][j]));
  }
}

#endif

// Write the record of a row, and keep its error in `residual` unless that is null.
template <int kBits>
PAROPT_TARGET __attribute__((noinline)) void quantize_row(Scaled& row,
                                                          std::uint16_t* __restrict residual,
                                                          std::uint8_t* __restrict record) {
  using L = Layout<kBits>;
  constexpr std::size_t kVectors = L::kBlock / kFloats;
  // Each stage takes all blocks, so that their folds and divisions overlap.
  float peaks[L::kBlocks];
#pragma GCC unroll 4
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    Floats* x = row.x + block * kVectors;
    Keys peak{};
#pragma GCC unroll 32
    for (std::size_t i = 0; i < kVectors; ++i) peak = larger(peak, magnitudes(x[i]));
    peaks[block] = float_of(static_cast<std::uint32_t>(fold<std::int32_t, true>(&peak)));
    if (!few_bits::Peak(peaks[block]).usable) std::memset(x, 0, L::kBlock * sizeof(float));
  }
  Floats codes[kRowVectors];
  Planes<kBits> planes;
  std::uint16_t scales[L::kBlocks];
#pragma GCC unroll 4
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    scales[block] = code_block<kBits>(row.x, block * kVectors, few_bits::Peak(peaks[block]),
                                      residual == nullptr, codes, planes);
  }
  planes.write(kBits > 3 ? bits_of(kRounder) : 0, record);
  std::memcpy(record, scales, sizeof scales);
  if (residual == nullptr) return;
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    const float scale = few_bits::widen(scales[block]);
    if (!row.known || !few_bits::feeds_back(scale)) {
      std::fill_n(residual + block * L::kBlock, L::kBlock, 0);
      continue;
    }
#pragma GCC unroll 8
    for (std::size_t i = block * kVectors; i < (block + 1) * kVectors; i += 2) {
      Floats errors[2];
      for (int j = 0; j < 2; ++j)
        errors[j] = (row.x[i + j] - codes[i + j] * scale) * row.size[i + j];
      const Pair pair = narrow_pair(errors);
      std::memcpy(residual + i * kFloats, &pair, sizeof pair);
    }
  }
}

// Write or add the share of one record. Return whether its scales are too small to make a NaN.
template <int kBits, bool kAdds>
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool add_record(const std::uint8_t* __restrict record,
                                                   float share, Floats* __restrict mean) {
  using L = Layout<kBits>;
  using P = Planes<kBits>;
  for (std::size_t line = 0; line < L::kBytes; line += 64) fetch_later_row(record + line, 0);
  Words low[P::kLow];
  std::memcpy(low, record + L::kLowAt, sizeof low);
  // With their highest bits flipped, the levels are the codes in two's complement.
  if constexpr (kBits > 3)
    for (Words& words : low) words ^= 0xffffffff / ((1u << kBits) - 1) * L::kZero;
  float scales[L::kBlocks];
  bool tame = true;
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    scales[block] = few_bits::widen(load<std::uint16_t>(record + 2 * block)) * share;
    tame &= key_of(scales[block]) < key_of(0x1p60f);
  }
#pragma GCC unroll 64
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    const unsigned shift = i / P::kLow * L::kWidth;
    Floats code;
    if constexpr (kBits > 3) {
      code = __builtin_convertvector(
          reinterpret_cast<Keys>(low[i % P::kLow] << (32 - kBits - shift)) >> (32 - kBits), Floats);
    } else if constexpr (kBits == 3) {
      Halves high;
      std::memcpy(&high, record + L::kHighAt + i % P::kHigh * sizeof high, sizeof high);
      const Words level = (low[i % P::kLow] >> shift & 3) |
                          (__builtin_convertvector(high, Words) >> (i / P::kHigh) & 1) << 2;
      code = __builtin_convertvector(reinterpret_cast<Keys>(level) - L::kZero, Floats);
    } else {
      code = reinterpret_cast<Floats>(PAROPT_TWO_BIT_CODE(low[i % P::kLow] >> shift));
    }
    const float scale = scales[i * kFloats / L::kBlock];
    Floats value = code * scale;
#if PAROPT_LEVEL == 2
    if constexpr (kBits == 4) {  // one vector holds the values of all 16 codes
      const Floats table = Floats{0, 1, 2, 3, 4, 5, 6, 7, -8, -7, -6, -5, -4, -3, -2, -1} * scale;
      const auto codes = reinterpret_cast<__m512i>(low[i % P::kLow] >> shift);
      value = _mm512_maskz_permutexvar_ps(0xffff, codes, table);
    }
#endif
    mean[i] = kAdds ? mean[i] + value : value;
  }
  return tame;
}

// The mean of the records, in units of the sizes. Returns true only if it has no NaN.
template <int kBits>
PAROPT_TARGET __attribute__((noinline)) bool mean_of(Records records, Floats* mean) {
  const float share = 1.0f / static_cast<float>(records.count);
  bool tame = add_record<kBits, false>(records.first, share, mean);
  for (std::size_t message = 1; message < records.count; ++message) {
    tame &= add_record<kBits, true>(records.first + message * records.stride, share, mean);
  }
  return tame;
}

template <class T>
PAROPT_TARGET __attribute__((noinline)) void scale_gradient(const T* gradient,
                                                            const std::uint16_t* square,
                                                            Scaled& row) {
  const Sizes sizes(square);
#pragma GCC unroll 2
  for (std::size_t i = 0; i < kRowVectors; i += 2) {
    fetch_later_row(square, i);
    Floats size[2];
    sizes.of(load_pair(square + i * kFloats), size);
    for (std::size_t j = 0; j < 2; ++j) {
      fetch_later_row(gradient, i + j);
      row.x[i + j] = read<Floats>(gradient + (i + j) * kFloats) / size[j];
      row.size[i + j] = size[j];
    }
  }
  row.known = sizes.known;
}

// Add the residual to each block in which it is not stale. T is void if the row is a mean of
// records; a gradient is read again, since it is added to the residual before the division.
template <int kBits, class T>
PAROPT_TARGET __attribute__((noinline)) void add_residual([[maybe_unused]] const T* gradient,
                                                          const std::uint16_t* residual,
                                                          Scaled& row) {
  constexpr std::size_t kVectors = Layout<kBits>::kBlock / kFloats;
  for (std::size_t first = 0; first < kRowVectors; first += kVectors) {
    Floats error[kVectors], scaled[kVectors];
    Keys old_peak{}, new_peak{};
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kVectors; i += 2) {
      fetch_later_row(residual, first + i);
      widen_pair(load_pair(residual + (first + i) * kFloats), error + i);
    }
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kVectors; ++i) {
      scaled[i] = error[i] / row.size[first + i];
      old_peak = larger(old_peak, magnitudes(scaled[i]));
      new_peak = larger(new_peak, magnitudes(row.x[first + i]));
    }
    if (few_bits::is_stale<kBits>(fold<std::uint32_t, true>(&old_peak),
                                  fold<std::uint32_t, true>(&new_peak))) {
      continue;
    }
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kVectors; ++i) {
      const std::size_t at = first + i;
      if constexpr (std::is_void_v<T>) {
        row.x[at] += scaled[i];
      } else {
        row.x[at] = (read<Floats>(gradient + at * kFloats) + error[i]) / row.size[at];
      }
    }
  }
}

// Write the record of a row without a residual, which needs neither its sizes nor its codes again.
template <int kBits, class T>
PAROPT_TARGET __attribute__((noinline)) void encode_without_residual(
    const T* gradient, const std::uint16_t* square, std::uint8_t* __restrict record) {
  using L = Layout<kBits>;
  constexpr std::size_t kVectors = L::kBlock / kFloats;
  const Sizes sizes(square);
  Floats x[kRowVectors];
  float peaks[L::kBlocks];
#pragma GCC unroll 4
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    Keys peak{};
#pragma GCC unroll 16
    for (std::size_t i = block * kVectors; i < (block + 1) * kVectors; i += 2) {
      fetch_later_row(square, i);
      Floats size[2];
      sizes.of(load_pair(square + i * kFloats), size);
      for (std::size_t j = 0; j < 2; ++j) {
        x[i + j] = read<Floats>(gradient + (i + j) * kFloats) / size[j];
        peak = larger(peak, magnitudes(x[i + j]));
      }
    }
    peaks[block] = float_of(static_cast<std::uint32_t>(fold<std::int32_t, true>(&peak)));
  }
#if PAROPT_LEVEL == 1
  if constexpr (kBits == 4) return write_nibbles(x, peaks, record, gradient);
#endif
  Floats unused[kRowVectors];
  Planes<kBits> planes;
  std::uint16_t scales[L::kBlocks];
#pragma GCC unroll 4
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    const few_bits::Peak peak(peaks[block]);
    if (!peak.usable) std::fill_n(x + block * kVectors, kVectors, Floats{});
    scales[block] = code_block<kBits>(x, block * kVectors, peak, true, unused, planes, gradient);
  }
  planes.write(kBits > 3 ? bits_of(kRounder) : 0, record);
  std::memcpy(record, scales, sizeof scales);
}

template <int kBits, class T>
PAROPT_TARGET void encode_row(const T* gradient, std::uint16_t* residual,
                              const std::uint16_t* square, std::uint8_t* record) {
  if constexpr (kBits > 3) {  // fewer bits have a residual in training
    if (residual == nullptr) return encode_without_residual<kBits>(gradient, square, record);
  }
  Scaled row;
  scale_gradient(gradient, square, row);
  if (residual != nullptr) add_residual<kBits>(gradient, residual, row);
  quantize_row<kBits>(row, residual, record);
}

template <int kBits>
PAROPT_TARGET void combine_row(Records records, std::uint16_t* residual,
                               const std::uint16_t* square, std::uint8_t* record) {
  Scaled row;
  mean_of<kBits>(records, row.x);
  if (residual != nullptr) {
    const Sizes sizes(square);
#pragma GCC unroll 2
    for (std::size_t i = 0; i < kRowVectors; i += 2) {
      fetch_later_row(square, i);
      sizes.of(load_pair(square + i * kFloats), row.size + i);
    }
    row.known = sizes.known;
    add_residual<kBits, void>(nullptr, residual, row);
  }
  quantize_row<kBits>(row, residual, record);
}

template <bool kTame, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void write_gradient(T* to, Floats mean) {
  if constexpr (std::is_same_v<T, Float16>) {
    const Floats most = Floats{} + few_bits::kMaxFloat16;
    mean = mean > most ? most : mean < -most ? -most : mean;
  }
  write(to, kTame ? mean : mean == mean ? mean : Floats{} + few_bits::widen(few_bits::kNan));
}

// Write the gradient of a row without squares, whose sizes are 1, and give it the first ones.
template <class T>
PAROPT_TARGET __attribute__((noinline)) void begin_row(const Floats* mean, std::uint16_t* square,
                                                       T* gradient) {
  Keys largest{};
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    if constexpr (!std::is_void_v<T>) write_gradient<false>(gradient + i * kFloats, mean[i]);
    largest = larger(largest, magnitudes(mean[i]));
  }
  std::fill_n(square, kRow, few_bits::first_square(fold<std::uint32_t, true>(&largest)));
}

// The sum of a row's deviations, on their grid; NaN counts as 0, and with kTame there is none.
template <bool kTame>
PAROPT_TARGET PAROPT_ALWAYS_INLINE float total_deviation(const Floats* mean) {
  const Keys limit = keys_of(few_bits::kMaxCounted);
  Words total = {};
#pragma GCC unroll 8
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    Keys key = magnitudes(mean[i]);
    if constexpr (!kTame) key = mean[i] == mean[i] ? key : Keys{};
    const Floats bounded = as_floats(key < limit ? key : limit);
    total += reinterpret_cast<Words>(bounded * few_bits::kCountGrid + kRounder);
  }
  const std::uint32_t rounders = std::uint32_t{kRow} * bits_of(kRounder);
  return static_cast<float>(fold<std::uint32_t, false>(&total) - rounders);
}

// Write the gradient of a row, and move its squares. With kTame the mean has no NaN, and
// needs no damping.
template <bool kTame, class T>
PAROPT_TARGET __attribute__((noinline)) void continue_row(const Floats* __restrict mean,
                                                          const Sizes sizes, float rate,
                                                          few_bits::Damping damping,
                                                          std::uint16_t* __restrict square,
                                                          T* __restrict gradient) {
  const Pair least = Pair{} + few_bits::kMinSquare, most = Pair{} + few_bits::kMaxSquare;
  const Keys limit = keys_of(few_bits::kMaxDeviation);
#pragma GCC unroll 2
  for (std::size_t i = 0; i < kRowVectors; i += 2) {
    fetch_later_row(square, i);
    Floats size[2], moved[2];
    const Pair before = load_pair(square + i * kFloats);
    sizes.of(before, size);
    widen_pair(before, moved);
    for (std::size_t j = 0; j < 2; ++j) {
      if constexpr (!std::is_void_v<T>) {
        fetch_later_row(gradient, i + j);
        write_gradient<kTame>(gradient + (i + j) * kFloats, mean[i + j] * size[j]);
      }
      Keys key = magnitudes(mean[i + j]);
      if constexpr (!kTame) key = magnitudes(as_floats(key) * damping.factor + damping.common);
      const Floats entry = as_floats(key < limit ? key : limit) * size[j], old = moved[j];
      moved[j] = old + rate * (entry * entry - old);
      if constexpr (!kTame) moved[j] = mean[i + j] == mean[i + j] ? moved[j] : old;
    }
    Pair after = narrow_pair(moved);
    after = after < least ? least : after;
    after = after > most ? most : after;
    std::memcpy(square + i * kFloats, &after, sizeof after);
  }
}

// Do either for a mean in units of the sizes, which has no NaN if it is `tame`. If T is void, only
// the squares move.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void finish_row(const Floats* mean, bool tame,
                                                   const Sizes& sizes, std::uint16_t* square,
                                                   few_bits::Update update, T* gradient) {
  if (!sizes.known) return begin_row(mean, square, gradient);
  const float total = tame ? total_deviation<true>(mean) : total_deviation<false>(mean);
  const few_bits::Damping damping(total, update.surge);
  const bool is_damped = damping.factor != 1 || damping.common != 0;
  const auto finish = tame && !is_damped ? continue_row<true, T> : continue_row<false, T>;
  finish(mean, sizes, update.rate, damping, square, gradient);
}

template <int kBits, class T>
PAROPT_TARGET void decode_row(Records records, std::uint16_t* square, few_bits::Update update,
                              T* gradient) {
  const Sizes sizes(square);
  Floats mean[kRowVectors];
  const bool tame = mean_of<kBits>(records, mean);
  finish_row(mean, tame, sizes, square, update, gradient);
}
