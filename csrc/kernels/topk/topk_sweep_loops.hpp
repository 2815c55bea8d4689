// The first pass of Top-k's encoder: it adds the gradient to the residual, finds the scales, and
// compares the scaled sums with a band. See foreach_isa.hpp and, for the terms, topk_selection.hpp.

// Keys as signed integers, which every instruction set can compare.
template <class T>
using SignedKey = std::make_signed_t<KeyOf<T>>;

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<SignedKey<T>> keys_of(Vector<T> x) {
  constexpr SignedKey<T> kMagnitude = FloatBits<T>::kMagnitude;
  return reinterpret_cast<Vector<SignedKey<T>>>(x) & kMagnitude;
}

// Returns the sum of kCount numbers, added by halves as a GPU's warp does, or else their maximum.
template <bool kAdds, std::size_t kCount, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T reduce_by_halves(const void* numbers) {
  if constexpr (kCount == 1) {
    return load<T>(static_cast<const std::uint8_t*>(numbers));
  } else {
    constexpr std::size_t kWidth = std::min(kCount / 2, kLanes<T>);
    constexpr std::size_t kParts = kCount / 2 / kWidth;
    typedef T Part __attribute__((vector_size(kWidth * sizeof(T))));
    Part parts[2 * kParts];
    std::memcpy(parts, numbers, sizeof parts);
    for (std::size_t j = 0; j < kParts; ++j) {
      const Part other = parts[j + kParts];
      parts[j] = kAdds ? parts[j] + other : other > parts[j] ? other : parts[j];
    }
    return reduce_by_halves<kAdds, kCount / 2, T>(parts);
  }
}

// The partial results of add_block.
template <class T>
struct BlockLanes {
  static constexpr std::size_t kVectors = kBlockLanes / kLanes<T>;
  Vector<T> squares[kVectors];
  Vector<T> products[kVectors];
  Vector<SignedKey<T>> peaks;
};

// Adds kBlockLanes entries of the gradient to the residual, and updates the partial results.
template <bool kMeasures, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_row(T* residual, const T* gradient,
                                                BlockLanes<T>& lanes) {
#pragma GCC unroll 16
  for (std::size_t j = 0; j < BlockLanes<T>::kVectors; ++j) {
    const std::size_t at = j * kLanes<T>;
    if (at * sizeof(T) % 64 == 0) fetch_ahead(gradient + at);
    const Vector<T> term = load_vector(gradient + at);
    const Vector<T> sum = load_vector(residual + at) + term;
    store_vector(residual + at, sum);
    const auto keys = keys_of<T>(sum);
    lanes.peaks = keys > lanes.peaks ? keys : lanes.peaks;
    if (kMeasures) {
      lanes.squares[j] += term * term;
      lanes.products[j] += term * sum;
    }
  }
}

// Adds the gradient to the residual, and returns the largest key of the sums. With kMeasures it
// also writes their dot products.
template <bool kMeasures, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE KeyOf<T> add_block(T* residual, const T* gradient,
                                                      std::size_t count, DotProducts& dots) {
  BlockLanes<T> lanes = {};
  const std::size_t rest = count % kBlockLanes;
  const std::size_t whole = count - rest;
  for (std::size_t i = 0; i < whole; i += kBlockLanes) {
    add_row<kMeasures>(residual + i, gradient + i, lanes);
  }
  if (__builtin_expect(rest > 0, 0)) {
    T sums[kBlockLanes] = {};
    T terms[kBlockLanes] = {};
    std::copy_n(residual + whole, rest, sums);
    std::copy_n(gradient + whole, rest, terms);
    add_row<kMeasures>(sums, terms, lanes);
    std::copy_n(sums, rest, residual + whole);
  }
  if (kMeasures) {
    dots.squares = reduce_by_halves<true, kBlockLanes, T>(lanes.squares);
    dots.products = reduce_by_halves<true, kBlockLanes, T>(lanes.products);
  }
  return reduce_by_halves<false, kLanes<T>, SignedKey<T>>(&lanes.peaks);
}

// Returns the dot products of a block in double precision.
template <class T>
PAROPT_TARGET __attribute__((noinline)) DotProducts wide_dot_products(const T* sums,
                                                                      const T* gradient,
                                                                      std::size_t count) {
  KeyOf<T> any = 0;
  for (std::size_t i = 0; i < count; ++i) any |= key_of(gradient[i]);
  if (any == 0) return {0, 0};
  double squares[kBlockLanes] = {};
  double products[kBlockLanes] = {};
  for (std::size_t row = 0; row < count; row += kBlockLanes) {
    for (std::size_t j = 0; j < std::min(kBlockLanes, count - row); ++j) {
      const double term = gradient[row + j];
      squares[j] += term * term;
      products[j] += term * sums[row + j];
    }
  }
  return {reduce_by_halves<true, kBlockLanes, double>(squares),
          reduce_by_halves<true, kBlockLanes, double>(products)};
}

// Adds the gradient of the strip [at, end), which begins with `block`, and writes the scales of
// its blocks. Returns the next block.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t add_strip(Sweep<T>& sweep, const T* gradient,
                                                         std::size_t at, std::size_t end,
                                                         std::size_t block) {
  const TopKSource<T>& source = sweep.source;
  DotProducts dots;
  if (!source.range.borders) {
    const KeyOf<T> peak = add_block<false>(source.residual + at, gradient, end - at, dots);
    note_peak(peak, source.residual + at, end - at, sweep.chunk);
    return block;
  }
  for (; at < end; ++block) {
    const std::size_t count = source.range.end_of(block) - at;
    T* const sums = source.residual + at;
    const KeyOf<T> largest = add_block<true>(sums, gradient, count, dots);
    const T peak = note_peak(largest, sums, count, sweep.chunk);
    if (dots.need_doubles<T>()) dots = wide_dot_products(sums, gradient, count);
    const double present = dots.squares / static_cast<double>(count);
    const double mean_square = sweep.scaling.update(source.mean_squares[block], present);
    const std::uint16_t code = sweep.scaling.code(mean_square, peak);
    store(source.message + 8 + 2 * block, code);
    sweep.dots[block] = dots;
    at += count;
    gradient += count;
  }
  return block;
}

// Marks those of kStrip entries that lie above the band, and lists those within it. Entries count
// times the factor, and `at` is the position of the first.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void mark_entries(Sweep<T>& sweep, const T* entries, T factor,
                                                     std::size_t at) {
  const auto below = static_cast<SignedKey<T>>(sweep.band.least - 1);
  const auto most = static_cast<SignedKey<T>>(sweep.band.most);
  const std::size_t offset = at % kChunk;
  const T* const next_strip = sweep.source.residual + at + kStrip;
  std::uint64_t* const words = sweep.bitmap + at / 64;
  std::uint64_t within[kStrip / 64];
  std::size_t selected = 0;
  for (std::size_t i = 0; i < kStrip; i += 64) {
    std::uint64_t above = 0;
    std::uint64_t reached = 0;
#pragma GCC unroll 2
    for (std::size_t half = 0; half < 64; half += 32) {
      Vector<SignedKey<T>> keys[32 / kLanes<T>];
#pragma GCC unroll 16
      for (std::size_t j = 0; j < 32; j += kLanes<T>) {
        if (j * sizeof(T) % 64 == 0) fetch_ahead(next_strip + i + half + j);
        keys[j / kLanes<T>] = keys_of<T>(load_vector(entries + i + half + j) * factor);
      }
      above |= std::uint64_t{mask32_above(keys, most)} << half;
      reached |= std::uint64_t{mask32_above(keys, below)} << half;
    }
    words[i / 64] = above;
    selected += __builtin_popcountll(above);
    within[i / 64] = reached & ~above;
  }
  const auto word_at = [&](std::size_t i) { return within[i / 64]; };
  std::uint16_t* const list = sweep.places + sweep.chunk.listed;
  const std::size_t listed =
      append_ones_of_words<true>(kStrip, offset, list, word_at) - sweep.places;
  for (std::size_t i = sweep.chunk.listed; i < listed; ++i) {
    sweep.keys[i] = key_of(entries[sweep.places[i] - offset] * factor);
  }
  sweep.chunk.listed = listed;
  sweep.chunk.above += selected;
}

// Calls mark_entries for the strip [at, end), which begins with `block`. Returns the next block.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t mark_strip(Sweep<T>& sweep, std::size_t at,
                                                          std::size_t end, std::size_t block) {
  const TopKRange& range = sweep.source.range;
  const T* entries = sweep.source.residual + at;
  T factor = 1;
  alignas(64) T scaled[kStrip];
  if (range.end_of(block) >= at + kStrip) {
    if (range.borders) factor /= range.unit<T>(sweep.source.message, block++);
  } else {  // an array or the range ends in this strip
    for (std::size_t i = 0; i < end - at; ++block) {
      const T own = range.borders ? 1 / range.unit<T>(sweep.source.message, block) : 1;
      const std::size_t stop = range.end_of(block) - at;
      for (; i < stop; ++i) scaled[i] = entries[i] * own;
    }
    std::fill(scaled + (end - at), scaled + kStrip, T{0});
    entries = scaled;
  }
  mark_entries(sweep, entries, factor, at);
  return block;
}

// Sweeps [first, end) of a chunk; `gradient` is null if it has been added. Marking stays a strip
// behind, so that it need not wait for the square roots of a scale.
template <class T>
PAROPT_TARGET void sweep_part(Sweep<T>& sweep, const T* gradient, std::size_t first,
                              std::size_t end) {
  std::size_t added = sweep.source.range.block_at(first);
  std::size_t marked = added;
  for (std::size_t at = first; at < end + kStrip; at += kStrip) {
    if (gradient && at < end) {
      added = add_strip(sweep, gradient + (at - first), at, std::min(end, at + kStrip), added);
    }
    if (at > first) marked = mark_strip(sweep, at - kStrip, std::min(end, at), marked);
  }
}

// Returns the position after the next `count` ones of a bitmap from `start` on; count > 0.
PAROPT_TARGET inline std::size_t skip_ones(const std::uint64_t* bitmap, std::size_t start,
                                           std::size_t count) {
  std::size_t at = start / 64;
  std::uint64_t word = bitmap[at] & ~std::uint64_t{0} << start % 64;
  while (static_cast<std::size_t>(__builtin_popcountll(word)) < count) {
    count -= __builtin_popcountll(word);
    word = bitmap[++at];
  }
  for (; count > 1; --count) word &= word - 1;
  return 64 * at + __builtin_ctzll(word) + 1;
}
