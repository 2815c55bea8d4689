// The loops of topk_decode.cpp; see foreach_isa.hpp. A tile holds the entries [first, end) of the
// sum, which lie in one block. The term of a value is scale * (unit * value).

// Adds a message's terms to a tile, by the list of their indices. Meanwhile it prefetches from
// `upcoming` on, or the memory would wait for this loop.
template <class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_by_list(Cursor<I>& cursor, T scale, T unit, T* tile,
                                                    std::size_t first, std::size_t end,
                                                    const T*& upcoming) {
  // Where the range would begin, so that no index needs a subtraction.
  T* const sum = reinterpret_cast<T*>(reinterpret_cast<std::uintptr_t>(tile) - first * sizeof(T));
  for (;;) {
    const I* index = cursor.indices + cursor.next;
    const float* value = cursor.values + cursor.next;
    while (index[3] < end) {
      fetch_ahead(upcoming);
      upcoming += 64 / sizeof(T);
      for (std::size_t i = 0; i < 4; ++i) sum[index[i]] += scale * (unit * value[i]);
      index += 4;
      value += 4;
    }
    while (*index < end) sum[*index++] += scale * (unit * *value++);
    cursor.next = index - cursor.indices;
    if (cursor.next < cursor.count || cursor.count == 0) return;
    cursor.read_piece();
  }
}

// Adds a message's terms to a tile, by a loop over the ones of its bitmap.
template <class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_by_ones(Cursor<I>& cursor, T scale, T unit, T* tile,
                                                    std::size_t first, std::size_t end) {
  for (std::size_t at = first / 64 * 64; at < end; at += 64) {
    std::uint64_t word = load<std::uint64_t>(cursor.message->bitmap + at / 8);
    word = bits_within(word, at, first, end);
    for (const float* value = cursor.take(__builtin_popcountll(word)); word != 0; ++value) {
      tile[at + __builtin_ctzll(word) - first] += scale * (unit * *value);
      word &= word - 1;
    }
  }
}

// Adds a message's terms to a tile of whole words of its bitmap, by their masks. With kIsFirst, the
// tile counts as zeros.
template <bool kIsFirst, class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_by_masks(Cursor<I>& cursor, T scale, T unit, T* tile,
                                                     std::size_t first, std::size_t end) {
  const std::uint8_t* const begin = cursor.message->bitmap + first / 8;
  const std::uint8_t* const stop = cursor.message->bitmap + end / 8;
  std::size_t count = 0;
  for (const std::uint8_t* word = begin; word < stop; word += 8) {
    count += __builtin_popcountll(load<std::uint64_t>(word));
  }
  // Adding -0 changes no bit, while +0 clears the sign of a zero.
  constexpr T kZero = kIsFirst ? 0.0 : -0.0;
  const Vector<T> zeros = kIsFirst ? Vector<T>{} : -Vector<T>{};
  const float* const values = cursor.take(count);
  alignas(64) T terms[kTile + 64];
  for (std::size_t i = 0; i < count; i += 64) {  // so that the processor can predict the end
    for (std::size_t j = 0; j < 64; ++j) terms[i + j] = kZero + scale * (unit * values[i + j]);
  }
  const T* next = terms;
  for (const std::uint8_t* word = begin; word < stop; word += 8) {
#pragma GCC unroll 16
    for (std::size_t j = 0; j < 64; j += kLanes<T>) {
      if (kIsFirst && j * sizeof(T) % 64 == 0) fetch_ahead(tile + j);
      const Vector<T> own = expand(mask_at<T>(word, j), next, zeros);
      store_vector(tile + j, kIsFirst ? own : load_vector(tile + j) + own);
    }
    tile += 64;
  }
}

// Unlike stores that bypass the caches, these let the memory work while entries are decoded.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void clear_tile(T* tile, std::size_t count) {
  constexpr std::size_t kLine = 64 / sizeof(T);
  std::size_t i = 0;
#pragma GCC unroll 4
  for (; i + kLine <= count; i += kLine) {
    fetch_ahead(tile + i);
    for (std::size_t j = 0; j < kLine; j += kLanes<T>) store_vector(tile + i + j, Vector<T>{});
  }
  std::fill(tile + i, tile + count, T{0});
}

// Adds a message's terms to a tile in the way that suits its codec. The first one overwrites it.
template <class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_message(Cursor<I>& cursor, bool is_first, T scale,
                                                    T unit, T* tile, std::size_t first,
                                                    std::size_t end, const T*& upcoming) {
  const MessageHeader& header = cursor.message->header;
  const bool has_masks = header.codec == Codec::bitmap && (first | end) % 64 == 0 &&
                         header.k >= kMinMaskDensity<T> * header.n;
  if (has_masks && is_first) return add_by_masks<true>(cursor, scale, unit, tile, first, end);
  if (has_masks) return add_by_masks<false>(cursor, scale, unit, tile, first, end);
  if (is_first) clear_tile(tile, end - first);
  if (header.codec == Codec::bitmap) return add_by_ones(cursor, scale, unit, tile, first, end);
  if (header.codec != Codec::full)
    return add_by_list(cursor, scale, unit, tile, first, end, upcoming);
  const float* const values = cursor.take(end - first);
  for (std::size_t i = 0; i < end - first; ++i) tile[i] += scale * (unit * values[i]);
}

// Writes the entries [first, end) of a sum to `out`, from a cursor at `first` for each message.
template <class T, class I>
PAROPT_TARGET void write_tiles(const Sum<T>& sum, Cursor<I>* cursors, T* out, std::size_t first,
                               std::size_t end) {
  const TopKRange range = sum.target.range;
  Cursor<I>* const last = cursors + sum.messages.size();
  std::size_t block = range.block_at(first);
  while (first < end) {
    const std::size_t stop = std::min({end, range.end_of(block), (first | (sum.tile - 1)) + 1});
    const T* upcoming = out + (stop - first);
    for (Cursor<I>* cursor = cursors; cursor < last; ++cursor) {
      const T unit = range.unit<T>(cursor->message->units, block);
      add_message(*cursor, cursor == cursors && !sum.adds, sum.scale, unit, out, first, stop,
                  upcoming);
    }
    if (stop == range.end_of(block)) ++block;
    out += stop - first;
    first = stop;
  }
}
