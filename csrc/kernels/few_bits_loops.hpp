// The work of few_bits.cpp on one row; see foreach_isa.hpp. It needs vector_loops.hpp.
//
// Sums are of whole numbers below 2^24, so every width of vector gives the same bits.

using few_bits::kRow;
using few_bits::Layout;
using few_bits::Records;
constexpr std::size_t kRowVectors = kRow / kFloats;

// The processor's own prefetching stops at the end of each page, and while a row is in the cache.
// So each pass over a row asks for the entries of a later one, a line at a time.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_later_row(const T* row, std::size_t vector) {
  constexpr std::size_t kRowsAhead = 3;
  if (vector * kFloats * sizeof(T) % 64 != 0) return;
  const std::size_t ahead = (kRowsAhead * kRow + vector * kFloats) * sizeof(T);
  __builtin_prefetch(reinterpret_cast<const void*>(reinterpret_cast<std::uintptr_t>(row) + ahead));
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats as_floats(Keys bits) {
  return reinterpret_cast<Floats>(bits);
}
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys magnitudes(Floats x) {
  return reinterpret_cast<Keys>(x) & 0x7fffffff;
}
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys larger(Keys a, Keys b) { return a > b ? a : b; }
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys smaller(Keys a, Keys b) { return a < b ? a : b; }
PAROPT_TARGET PAROPT_ALWAYS_INLINE Keys keys_of(float x) {
  return Keys{} + static_cast<std::int32_t>(bits_of(x));
}

// Ties go to even; for magnitudes below 2^22.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats nearest_whole(Floats x) {
#if PAROPT_LEVEL == 1
  return _mm256_round_ps(x, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC);
#else
  return x + 0x1.8p23f - 0x1.8p23f;
#endif
}

// The largest of the numbers in a vector, or their sum, by halves.
template <class T, bool kLargest, std::size_t kBytes = sizeof(Floats)>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T fold(const void* vector) {
  if constexpr (kBytes == sizeof(T)) {
    return load<T>(static_cast<const std::uint8_t*>(vector));
  } else {
    typedef T Half __attribute__((vector_size(kBytes / 2)));
    Half low, high;
    std::memcpy(&low, vector, sizeof low);
    std::memcpy(&high, static_cast<const char*>(vector) + sizeof low, sizeof high);
    const Half both = kLargest ? (low > high ? low : high) : low + high;
    return fold<T, kLargest, kBytes / 2>(&both);
  }
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE float sum_of(Floats x) { return fold<float, false>(&x); }

PAROPT_TARGET PAROPT_ALWAYS_INLINE Words load_halves(const void* from) {
  Halves halves;
  std::memcpy(&halves, from, sizeof halves);
#if PAROPT_LEVEL == 1
  return reinterpret_cast<Words>(_mm256_cvtepu16_epi32(reinterpret_cast<__m128i>(halves)));
#else
  return __builtin_convertvector(halves, Words);
#endif
}

// Store two vectors of numbers below 2^16.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void store_halves(void* to, Words first, Words second) {
#if PAROPT_LEVEL == 1
  const __m256i packed =
      _mm256_packus_epi32(reinterpret_cast<__m256i>(first), reinterpret_cast<__m256i>(second));
  _mm256_storeu_si256(static_cast<__m256i*>(to), _mm256_permute4x64_epi64(packed, 0xd8));
#else
  const Halves both[] = {__builtin_convertvector(first, Halves),
                         __builtin_convertvector(second, Halves)};
  std::memcpy(to, both, sizeof both);
#endif
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats widened(Words halves) {
  return reinterpret_cast<Floats>(halves << 16);
}
PAROPT_TARGET PAROPT_ALWAYS_INLINE Words narrowed(Floats x) {
  return (reinterpret_cast<Words>(x) + 0x8000) >> 16;
}

// The sizes of the entries of a row: about the roots of their squares.
struct Sizes {
  Keys floor;
  bool known;

  PAROPT_TARGET PAROPT_ALWAYS_INLINE explicit Sizes(const std::uint16_t* square) {
    using Squares = std::uint16_t __attribute__((vector_size(sizeof(Floats))));
    Squares largest{}, next;
    for (std::size_t i = 0; i < kRow; i += 2 * kFloats) {
      std::memcpy(&next, square + i, sizeof next);
      largest = next > largest ? next : largest;
    }
    const std::int32_t top = fold<std::uint16_t, true>(&largest);
    floor = Keys{} + few_bits::floor_of(top), known = top > 0;
  }

  PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats of(Words squares) const {
    const auto counted = reinterpret_cast<Words>(larger(reinterpret_cast<Keys>(squares), floor));
    return reinterpret_cast<Floats>(PAROPT_SIZE_BITS(counted));
  }
};

// Write the codes of a block, and return its scale.
template <int kBits>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint16_t code_block(const Floats* x, few_bits::Peak peak,
                                                            Floats* codes) {
  constexpr std::size_t kVectors = Layout<kBits>::kBlock / kFloats;
  if (!peak.usable) {
    std::fill_n(codes, kVectors, Floats{} + (kBits == 2 ? 1.0f : 0.0f));
    return peak.scale(0, 0);
  }
  const float to_grid = peak.to_grid(), to_code = Layout<kBits>::kReach / peak.value;
  Floats grid[kVectors], energy[2] = {}, dot[2] = {};
#pragma GCC unroll 16
  for (std::size_t i = 0; i < kVectors; ++i) {
    grid[i] = nearest_whole(x[i] * to_grid);
    energy[i % 2] += grid[i] * grid[i];
    if constexpr (kBits != 2) {
      codes[i] = nearest_whole(x[i] * to_code);
      dot[i % 2] += grid[i] * codes[i];
    }
  }
  const float total = sum_of(energy[0] + energy[1]);
  if constexpr (kBits == 2) {
#pragma GCC unroll 16
    for (std::size_t i = 0; i < kVectors; ++i) {
      const Keys level =
          grid[i] * grid[i] > total / 64 ? keys_of(few_bits::kLargeCode) : keys_of(1);
      codes[i] = as_floats(level | (reinterpret_cast<Keys>(x[i]) & keys_of(-0.0f)));
      dot[i % 2] += grid[i] * codes[i];
    }
  }
  return peak.scale(total, sum_of(dot[0] + dot[1]));
}

template <int kBits>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void pack(const Floats* codes, std::uint8_t* record) {
  using L = Layout<kBits>;
  constexpr std::size_t kLow = L::kWords / kFloats, kHigh = L::kHighWords / kFloats;
  Words low[kLow] = {}, high[std::max<std::size_t>(kHigh, 2)] = {};
#pragma GCC unroll 64
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    const Keys code = __builtin_convertvector(codes[i], Keys);
    const Words level = kBits == 2 ? reinterpret_cast<Words>(codes[i]) >> 30
                                   : reinterpret_cast<Words>(code + L::kZero);
    low[i % kLow] |= (kBits == 3 ? level & 3 : level) << (i / kLow * L::kWidth);
    if constexpr (kBits == 3) high[i % kHigh] |= level >> 2 << (i / kHigh);
  }
  std::memcpy(record + L::kLowAt, low, sizeof low);
  if constexpr (kBits == 3) {
    std::uint16_t words[2 * L::kHighWords];
    for (std::size_t i = 0; i < kHigh; i += 2)
      store_halves(words + i * kFloats, high[i], high[i + 1]);
    std::memcpy(record + L::kHighAt, words, 2 * L::kHighWords);
  }
}

// Write the record of x, which is in units of `size`, and keep its error in `residual`.
template <int kBits>
PAROPT_TARGET __attribute__((noinline)) void quantize_row(const Floats* x, const Floats* size,
                                                          bool known, std::uint16_t* residual,
                                                          std::uint8_t* record) {
  using L = Layout<kBits>;
  constexpr std::size_t kVectors = L::kBlock / kFloats;
  // Each stage takes all blocks, so that their folds and divisions overlap.
  float peaks[L::kBlocks];
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    Keys peak{};
#pragma GCC unroll 16
    for (std::size_t i = 0; i < kVectors; ++i)
      peak = larger(peak, magnitudes(x[block * kVectors + i]));
    peaks[block] = float_of(static_cast<std::uint32_t>(fold<std::int32_t, true>(&peak)));
  }
  Floats codes[kRowVectors];
  std::uint16_t scales[L::kBlocks];
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    const std::size_t at = block * kVectors;
    scales[block] = code_block<kBits>(x + at, few_bits::Peak(peaks[block]), codes + at);
  }
  pack<kBits>(codes, record);
  std::memcpy(record, scales, sizeof scales);
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    const float scale = few_bits::widen(scales[block]);
    const bool kept = known && few_bits::Peak(peaks[block]).feeds_back(scale);
    const Keys below = kept ? keys_of(few_bits::kTiny) - 1 : Keys{} + 0x7fffffff;
#pragma GCC unroll 8
    for (std::size_t i = block * kVectors; i < (block + 1) * kVectors; i += 2) {
      Words halves[2];
      for (std::size_t j = 0; j < 2; ++j) {
        const Floats error = (x[i + j] - codes[i + j] * scale) * size[i + j];
        halves[j] = narrowed(error) & reinterpret_cast<Words>(magnitudes(error) > below);
      }
      store_halves(residual + i * kFloats, halves[0], halves[1]);
    }
  }
}

// The sum of the records, in units of the sizes.
template <int kBits>
PAROPT_TARGET __attribute__((noinline)) void sum_records(Records records, Floats* total) {
  using L = Layout<kBits>;
  constexpr std::size_t kLow = L::kWords / kFloats, kHigh = L::kHighWords / kFloats;
  for (std::size_t i = 0; i < kRowVectors; ++i) total[i] = Floats{};
  for (std::size_t message = 0; message < records.count; ++message) {
    const std::uint8_t* record = records.first + message * records.stride;
    for (std::size_t line = 0; line < L::kBytes; line += 64) fetch_later_row(record + line, 0);
#pragma GCC unroll 64
    for (std::size_t i = 0; i < kRowVectors; ++i) {
      Words level;
      std::memcpy(&level, record + L::kLowAt + i % kLow * sizeof level, sizeof level);
      level = level >> (i / kLow * L::kWidth) & ((1u << L::kWidth) - 1);
      if constexpr (kBits == 3) {
        level |= (load_halves(record + L::kHighAt + i % kHigh * sizeof(Halves)) >> (i / kHigh) & 1)
                 << 2;
      }
      const Floats code =
          kBits == 2 ? reinterpret_cast<Floats>(PAROPT_TWO_BIT_CODE(level))
                     : __builtin_convertvector(reinterpret_cast<Keys>(level - L::kZero), Floats);
      const auto scale = load<std::uint16_t>(record + i * kFloats / L::kBlock * 2);
      total[i] += code * few_bits::widen(scale);
    }
  }
}

template <int kBits, class T>
PAROPT_TARGET void encode_row(const T* gradient, std::uint16_t* residual,
                              const std::uint16_t* square, std::uint8_t* record) {
  const Sizes sizes(square);
  Floats x[kRowVectors], size[kRowVectors];
#pragma GCC unroll 4
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    const std::size_t at = i * kFloats;
    fetch_later_row(gradient, i), fetch_later_row(residual, i), fetch_later_row(square, i);
    size[i] = sizes.of(load_halves(square + at));
    x[i] = (read<Floats>(gradient + at) + widened(load_halves(residual + at))) / size[i];
  }
  quantize_row<kBits>(x, size, sizes.known, residual, record);
}

template <int kBits>
PAROPT_TARGET void combine_row(Records records, std::uint16_t* residual,
                               const std::uint16_t* square, std::uint8_t* record) {
  const Sizes sizes(square);
  const float share = 1.0f / static_cast<float>(records.count);
  Floats x[kRowVectors], size[kRowVectors];
  sum_records<kBits>(records, x);
#pragma GCC unroll 4
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    fetch_later_row(residual, i), fetch_later_row(square, i);
    size[i] = sizes.of(load_halves(square + i * kFloats));
    x[i] = x[i] * share + widened(load_halves(residual + i * kFloats)) / size[i];
  }
  quantize_row<kBits>(x, size, sizes.known, residual, record);
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void write_gradient(T* to, Floats mean) {
  if constexpr (std::is_same_v<T, Float16>) {
    const Floats most = Floats{} + few_bits::kMaxFloat16;
    mean = mean > most ? most : mean < -most ? -most : mean;
  }
  write(to, mean == mean ? mean : Floats{} + few_bits::widen(few_bits::kNan));
}

// Decode a row without squares, whose sizes are 1, and give it the first ones.
template <class T>
PAROPT_TARGET __attribute__((noinline)) void begin_row(const Floats* total, float share,
                                                       std::uint16_t* square, T* gradient) {
  Keys largest{};
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    write_gradient(gradient + i * kFloats, total[i] * share);
    largest = larger(largest, magnitudes(total[i] * share));
  }
  std::fill_n(square, kRow, few_bits::first_square(fold<std::uint32_t, true>(&largest)));
}

template <int kBits, class T>
PAROPT_TARGET void decode_row(Records records, std::uint16_t* square, float rate, T* gradient) {
  const Sizes sizes(square);
  const float share = 1.0f / static_cast<float>(records.count);
  Floats total[kRowVectors];
  sum_records<kBits>(records, total);
  if (!sizes.known) return begin_row(total, share, square, gradient);
#pragma GCC unroll 2
  for (std::size_t pair = 0; pair < kRowVectors; pair += 2) {
    Words squares[2];
    for (std::size_t i = pair; i < pair + 2; ++i) {
      fetch_later_row(gradient, i), fetch_later_row(square, i);
      const Words before = load_halves(square + i * kFloats);
      const Floats size = sizes.of(before), mean = total[i] * share * size, old = widened(before);
      write_gradient(gradient + i * kFloats, mean);
      const Keys limit = smaller(reinterpret_cast<Keys>(size * few_bits::kMaxDeviation),
                                 keys_of(few_bits::kLargestEntry));
      const Floats entry = as_floats(smaller(magnitudes(mean), limit));
      const Floats moved = old + rate * (entry * entry - old);
      const Words after = narrowed(moved) & reinterpret_cast<Words>(moved >= few_bits::kTiny);
      squares[i - pair] = mean == mean ? after : before;
    }
    store_halves(square + pair * kFloats, squares[0], squares[1]);
  }
}
