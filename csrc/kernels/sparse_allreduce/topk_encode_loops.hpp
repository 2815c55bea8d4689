// The loops of topk_encode.cpp; see foreach_isa.hpp and, for the terms, topk_selection.hpp.

// residual += gradient. Returns the largest key of the sums, and with kSquares the sum of the
// gradient's squares.
template <bool kSquares, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::pair<KeyOf<T>, T> add_block(T* residual, const T* gradient,
                                                                    std::size_t count) {
  constexpr std::size_t kBytes = PAROPT_LEVEL > 0 ? 32 : 16, kWidth = kBytes / sizeof(T);
  using Signed = std::make_signed_t<KeyOf<T>>;
  typedef T Floats __attribute__((vector_size(kBytes), aligned(sizeof(T)), may_alias));
  typedef Signed Keys __attribute__((vector_size(kBytes)));
  Floats squares[kBlockLanes / kWidth] = {};
  Keys most = {};
  const std::size_t rest = count % kBlockLanes, whole = count - rest;
  T padded[2][kBlockLanes];
  if (rest > 0) {
    std::memset(padded, 0, sizeof padded);
    std::copy_n(residual + whole, rest, padded[0]), std::copy_n(gradient + whole, rest, padded[1]);
  }
  for (std::size_t i = 0; i < count; i += kBlockLanes) {
    Floats* const sums = reinterpret_cast<Floats*>(i < whole ? residual + i : padded[0]);
    const Floats* const terms =
        reinterpret_cast<const Floats*>(i < whole ? gradient + i : padded[1]);
#pragma GCC unroll 16
    for (std::size_t j = 0; j < kBlockLanes / kWidth; ++j) {
      if (j * kBytes % 64 == 0) fetch_ahead(terms + j);
      const Floats term = terms[j], sum = sums[j] + term;
      const Keys keys = reinterpret_cast<Keys>(sum) & static_cast<Signed>(FloatBits<T>::kMagnitude);
      sums[j] = sum, most = keys > most ? keys : most;
      if (kSquares) squares[j] += term * term;
    }
  }
  if (rest > 0) std::copy_n(padded[0], rest, residual + whole);
  T lanes[kBlockLanes];
  std::memcpy(lanes, squares, sizeof lanes);
#pragma GCC unroll 5
  for (std::size_t half = kBlockLanes / 2; half > 0; half /= 2) {
    for (std::size_t j = 0; j < half; ++j) lanes[j] += lanes[j + half];
  }
  Signed peak = 0;
  for (std::size_t j = 0; j < kWidth; ++j) peak = most[j] > peak ? most[j] : peak;
  return {peak, lanes[0]};
}

// Add the gradient of the strip [at, end), and find the scales of its blocks.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_strip(Sweep<T>& sweep, const T* gradient,
                                                  std::size_t at, std::size_t end,
                                                  std::size_t& block) {
  const TopKSource<T>& source = sweep.source;
  for (std::size_t count; at < end; at += count, gradient += count) {
    count = std::min(end, source.range.end_of(block)) - at;
    T* const sums = source.residual + at;
    auto [peak, squares] = source.range.borders ? add_block<true>(sums, gradient, count)
                                                : add_block<false>(sums, gradient, count);
    if (peak >= FloatBits<T>::kInfinity) peak = finite_peak(sums, count, sweep.chunk.nonfinite);
    sweep.chunk.peak = std::max<std::uint64_t>(sweep.chunk.peak, peak);
    if (!source.range.borders) continue;
    const double present = squares / static_cast<double>(count);
    const double now = sweep.scaling.update(source.mean_squares[block], present);
    store(source.message + 8 + 2 * block++, sweep.scaling.code(now, from_key<T>(peak)));
  }
}

// Mark the entries of a strip that lie above the band, and list those within it.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void mark_strip(Sweep<T>& sweep, std::size_t at, std::size_t end,
                                                   std::size_t& block) {
  const TopKRange& range = sweep.source.range;
  const T *const sums = sweep.source.residual + at, *x = sums;
  const std::size_t count = end - at, offset = at % kChunk;
  alignas(64) T scaled[kStrip];
  if (range.borders) {
    for (std::size_t i = 0; i < count; ++block) {
      const T factor = 1 / range.unit<T>(sweep.source.message, block);
#pragma GCC unroll 4
      for (const std::size_t stop = range.end_of(block) - at; i < stop; ++i) {
        scaled[i] = sums[i] * factor;
      }
    }
    x = scaled;
  }
  if (count < kStrip) {
    if (x == sums) std::copy_n(sums, count, scaled), x = scaled;
    std::fill(scaled + count, scaled + kStrip, T{0});
  }
  const Band<T> band = sweep.band;
  std::uint64_t* const words = sweep.bitmap + at / 64;
  std::uint16_t* listed = sweep.places + sweep.chunk.listed;
  std::size_t winners = 0;
  for (std::size_t i = 0; i < count; i += 64) {
    for (std::size_t j = 0; j < 64; j += 64 / sizeof(T)) fetch_ahead(sums + kStrip + i + j);
    const std::uint64_t above = at_least64(x + i, band.most + 1);
    listed = append_ones<true>(at_least64(x + i, band.least) & ~above, offset + i, listed);
    words[i / 64] = above, winners += __builtin_popcountll(above);
  }
  const std::size_t total = listed - sweep.places;
  for (std::size_t i = sweep.chunk.listed; i < total; ++i) {
    sweep.keys[i] = key_of(x[sweep.places[i] - offset]);
  }
  sweep.chunk.listed = total, sweep.chunk.winners += winners;
}

// Sweep [first, end) of a chunk; `gradient` is null if it has been added. Marking lags by a strip,
// so that it need not wait for the square roots of a scale.
template <class T>
PAROPT_TARGET void sweep_part(Sweep<T>& sweep, const T* gradient, std::size_t first,
                              std::size_t end) {
  std::size_t added = sweep.source.range.block_at(first), marked = added;
  for (std::size_t at = first; at < end + kStrip; at += kStrip) {
    if (gradient && at < end) {
      add_strip(sweep, gradient + (at - first), at, std::min(end, at + kStrip), added);
    }
    if (at > first) mark_strip(sweep, at - kStrip, std::min(end, at), marked);
  }
}

// The position of a one that has so many others before it.
PAROPT_TARGET std::size_t find_one(const std::uint64_t* words, std::size_t before) {
  std::size_t w = 0;
  for (std::size_t ones; (ones = __builtin_popcountll(words[w])) <= before; ++w) before -= ones;
  std::uint64_t word = words[w];
  for (; before > 0; --before) word &= word - 1;
  return 64 * w + __builtin_ctzll(word);
}

// List the next `count` ones by their distance from `start`; writes up to 64 entries past them.
// They are taken in eights, since the processor could not predict how many a word has. Some of
// their entries are prefetched, so that the memory works meanwhile.
template <class T, class I>
PAROPT_TARGET void list_winners(const std::uint64_t* words, const T* residual, std::size_t start,
                                std::size_t count, I* list) {
  std::uint64_t mask = ~std::uint64_t{0} << start % 64;
  I base = I{0} - static_cast<I>(start % 64);
  words += start / 64;
  for (const I* const end = list + count; list < end; base += 64, mask = ~std::uint64_t{0}) {
    std::uint64_t word = *words++ & mask;
    volatile I* to = list;  // gathering the eight in a vector would take longer
    list += __builtin_popcountll(word);
    while (word != 0) {
      __builtin_prefetch(residual + start + static_cast<I>(base + __builtin_ctzll(word)), 0, 2);
#pragma GCC unroll 8
      for (int j = 0; j < 8; ++j, word &= word - 1) {
#if PAROPT_LEVEL > 0
        *to++ = base + static_cast<I>(_tzcnt_u64(word));
#else
        *to++ = base + __builtin_ctzll(word | std::uint64_t{1} << 63);
#endif
      }
    }
  }
}

// Quantize the winners of a batch, and leave what is not sent in the residual. `indices` has kAhead
// more entries.
template <class T, class I>
PAROPT_TARGET void send_winners(const TopKSource<T>& source, const TopKRule& rule, T push,
                                const Batch& batch, const I* indices, std::size_t k,
                                std::uint8_t* codes) {
  T* const residual = source.residual + batch.start;
  const TopKRange range = source.range;
  const T overshoot = static_cast<T>(rule.overshoot);
  std::size_t block = range.block_at(batch.start);
  for (std::size_t done = 0; done < batch.count; done += kValueGroup, indices += kValueGroup) {
    const std::size_t count = std::min<std::size_t>(kValueGroup, batch.count - done);
    alignas(64) T values[kValueGroup], units[kValueGroup];
    alignas(64) float sent[kValueGroup], lost[kValueGroup];
    for (std::size_t i = 0; i < count; block += i < count) {
      const T unit = range.unit<T>(source.message, block);
      for (const std::size_t end = range.end_of(block) - batch.start; i < count && indices[i] < end;
           ++i) {
        __builtin_prefetch(residual + indices[i + kAhead], 0, 2);
        values[i] = residual[indices[i]], units[i] = unit;
      }
    }
    for (std::size_t i = 0; i < count; ++i) {
      const T scaled = values[i] * (overshoot / units[i]);
      sent[i] = static_cast<float>(scaled + std::copysign(push, scaled)), lost[i] = 0;
    }
    quantize_part(rule.type, sent, lost, k, batch.first + done, count, source.seed, codes);
    for (std::size_t i = 0; i < count; ++i) {
      values[i] = finite_or_zero((values[i] - units[i] * sent[i]) + units[i] * lost[i]);
    }
#pragma GCC unroll 4
    for (std::size_t i = 0; i < count; ++i) residual[indices[i]] = values[i];
  }
}
