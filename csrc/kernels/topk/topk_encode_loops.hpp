// The second pass of Top-k's encoder: it gathers the selected entries, quantizes them, and writes
// back what is not sent. See foreach_isa.hpp.
//
// Dense entries move by the masks of the bitmap, and sparse ones by the list of their indices.

// Appends `base` plus the position of each one to a list, and returns its end. Writes up to 64
// entries. The ones are taken in eights, since the processor could not predict their number.
template <class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE I* append_sparse(std::uint64_t word, I base, I* list) {
  I* const end = list + __builtin_popcountll(word);
  volatile I* to = list;  // gathering the eight in a vector would take longer
  while (word != 0) {
#pragma GCC unroll 8
    for (int j = 0; j < 8; ++j) {
#if PAROPT_LEVEL > 0
      *to++ = base + static_cast<I>(_tzcnt_u64(word));
#else
      *to++ = base + __builtin_ctzll(word | std::uint64_t{1} << 63);
#endif
      word &= word - 1;
    }
  }
  return end;
}

// Lists the entries of a batch by their distance from its start, followed by kAhead valid ones.
template <class T, class I>
PAROPT_TARGET void list_indices(const Sender<T>& sender, const Batch& batch, I* list) {
  const T* const residual = sender.source.residual;
  const std::uint64_t* const bitmap = sender.bitmap;
  const std::size_t start = batch.start;
  const std::size_t end = batch.end;
  for (std::size_t at = start / 64 * 64; at < end; at += 64) {
    const std::uint64_t word = bits_within(bitmap[at / 64], at, start, end);
    if (word == 0) continue;
    __builtin_prefetch(residual + at + __builtin_ctzll(word), 0, 2);  // so that the memory works
    list = append_sparse(word, static_cast<I>(at - start), list);
  }
  std::fill_n(list, kAhead, I{0});
}

// Quantizes a group of selected entries, of which `first` come before it in the message. Replaces
// each by what is not sent of it.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void quantize_group(const Sender<T>& sender, std::size_t first,
                                                       std::size_t count, T* __restrict values,
                                                       const T* __restrict units) {
  alignas(64) float sent[kValueGroup];
  alignas(64) float lost[kValueGroup];
  const T factor = sender.factor;
  const T overshoot = sender.overshoot;
#pragma GCC unroll 4
  for (std::size_t i = 0; i < count; ++i) {
    const T scaled = values[i] * (factor / units[i]);
    sent[i] = static_cast<float>(scaled + std::copysign(overshoot, scaled));
    lost[i] = 0;
  }
  quantize_part(sender.type, sent, lost, sender.k, first, count, sender.source.seed, sender.codes);
#pragma GCC unroll 4
  for (std::size_t i = 0; i < count; ++i) {
    values[i] = finite_or_zero((values[i] - units[i] * sent[i]) + units[i] * lost[i]);
  }
}

// Sends a batch by the result of list_indices.
template <class T, class I>
PAROPT_TARGET void send_by_list(const Sender<T>& sender, const Batch& batch, const I* list) {
  T* const residual = sender.source.residual + batch.start;
  const TopKRange range = sender.source.range;
  std::size_t block = range.block_at(batch.start);
  for (std::size_t done = 0; done < batch.count; done += kValueGroup) {
    const std::size_t count = std::min<std::size_t>(kValueGroup, batch.count - done);
    const I* const indices = list + done;
    alignas(64) T values[kValueGroup];
    alignas(64) T units[kValueGroup];
    for (std::size_t i = 0;; ++block) {
      const T unit = range.unit<T>(sender.source.message, block);
      const std::size_t end = range.end_of(block) - batch.start;
      for (; i < count && indices[i] < end; ++i) {
        __builtin_prefetch(residual + indices[i + kAhead], 0, 2);
        values[i] = residual[indices[i]];
        units[i] = unit;
      }
      if (i == count) break;
    }
    quantize_group(sender, batch.first + done, count, values, units);
#pragma GCC unroll 4
    for (std::size_t i = 0; i < count; ++i) residual[indices[i]] = values[i];
  }
}

// Prefetches half as many entries as a word has, and advances. The gather and the scatter of a part
// so fetch the next one between them, and the memory works during both.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_half_word(const T*& upcoming) {
  for (std::size_t j = 0; j < 32; j += 64 / sizeof(T)) __builtin_prefetch(upcoming + j, 0, 2);
  upcoming += 32;
}

// Appends the marked entries of [first, end) to `values`, and returns their number. With kLists it
// also writes their distances from `origin`. Both arrays need room for 64 more. Words that reach
// beyond the interval go entry by entry, since another thread may own the rest.
template <bool kLists, class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t gather(const std::uint64_t* bitmap,
                                                      const T* residual, std::size_t first,
                                                      std::size_t end, T* values,
                                                      std::size_t origin, I* list,
                                                      const T*& upcoming) {
  Vector<I> lanes = {};
  for (std::size_t j = 0; j < kLanes<I>; ++j) lanes[j] = static_cast<I>(j);
  T* to = values;
  for (std::size_t at = first / 64 * 64; at < end; at += 64) {
    std::uint64_t word = bitmap[at / 64];
    fetch_half_word(upcoming);
    const auto base = static_cast<I>(at - origin);
    if (__builtin_expect(at < first || at + 64 > end, 0)) {
      for (word = bits_within(word, at, first, end); word != 0; word &= word - 1) {
        *to++ = residual[at + __builtin_ctzll(word)];
        if (kLists) *list++ = base + __builtin_ctzll(word);
      }
      continue;
    }
#pragma GCC unroll 16
    for (std::size_t j = 0; j < 64; j += kLanes<T>) {
      const unsigned mask = mask_at<T>(bitmap + at / 64, j);
      to = compress(mask, load_vector(residual + at + j), to);
      if (kLists && j % kLanes<I> == 0) {
        const unsigned own = sizeof(I) == sizeof(T) ? mask : mask_at<I>(bitmap + at / 64, j);
        list = compress(own, lanes + base + static_cast<I>(j), list);
      }
    }
  }
  return to - values;
}

// Writes `values` back to where gather has found them.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void scatter(const std::uint64_t* bitmap, T* residual,
                                                std::size_t first, std::size_t end, const T* values,
                                                const T* upcoming) {
  for (std::size_t at = first / 64 * 64; at < end; at += 64) {
    fetch_half_word(upcoming);
    std::uint64_t word = bitmap[at / 64];
    if (__builtin_expect(at < first || at + 64 > end, 0)) {
      for (word = bits_within(word, at, first, end); word != 0; word &= word - 1) {
        residual[at + __builtin_ctzll(word)] = *values++;
      }
      continue;
    }
#pragma GCC unroll 16
    for (std::size_t j = 0; j < 64; j += kLanes<T>) {
      T* const entries = residual + at + j;
      store_vector(entries, expand(mask_at<T>(bitmap + at / 64, j), values, load_vector(entries)));
    }
  }
}

// Sends a batch by masks, in parts that stay in the caches. With kLists it also lists the indices.
template <bool kLists, class T, class I>
PAROPT_TARGET void send_by_masks(const Sender<T>& sender, const Batch& batch, I* list) {
  constexpr std::size_t kPart = 4 * kValueGroup;
  const bool is_dense = 5 * batch.count > batch.end - batch.start;
  const std::size_t part = is_dense ? kPart : kValueGroup;
  T* const residual = sender.source.residual;
  const TopKRange range = sender.source.range;
  alignas(64) T values[kPart + 64];
  alignas(64) T units[kPart + 64];
  std::size_t first = batch.start;
  for (std::size_t done = 0; done < batch.count; done += part) {
    const std::size_t count = std::min(part, batch.count - done);
    const std::size_t end = skip_ones(sender.bitmap, first, count);
    std::size_t at = first;
    const T* upcoming = residual + end;
    std::size_t found = 0;
    for (std::size_t block = range.block_at(first); at < end; ++block) {
      const std::size_t stop = std::min(end, range.end_of(block));
      const std::size_t more = gather<kLists>(sender.bitmap, residual, at, stop, values + found,
                                              batch.start, list + done + found, upcoming);
      const T unit = range.unit<T>(sender.source.message, block);
      for (std::size_t i = 0; i < more; i += 64) std::fill_n(units + found + i, 64, unit);
      found += more;
      at = stop;
    }
    for (std::size_t i = 0; i < count; i += kValueGroup) {
      const std::size_t length = std::min<std::size_t>(kValueGroup, count - i);
      quantize_group(sender, batch.first + done + i, length, values + i, units + i);
    }
    scatter(sender.bitmap, residual, first, end, values, upcoming);
    first = end;
  }
}

// Writes the codes of a batch, and leaves what is not sent in the residual. If `lists`, then `list`
// has the result of list_indices afterwards; it needs that room in any case.
template <class T, class I>
PAROPT_TARGET void send_batch(const Sender<T>& sender, const Batch& batch, bool lists, I* list) {
  if (batch.count >= kMinMaskDensity<T> * (batch.end - batch.start)) {
    if (!lists) return send_by_masks<false>(sender, batch, list);
    if constexpr (sizeof(I) <= sizeof(T)) return send_by_masks<true>(sender, batch, list);
  }
  list_indices(sender, batch, list);
  send_by_list(sender, batch, list);
}
