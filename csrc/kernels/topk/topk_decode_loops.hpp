// The loops of topk_decode.cpp; see foreach_isa.hpp. A tile holds the entries [first, end) of the
// sum, which lie in one block. The term of a value is scale * (unit * value).

// Adds a message's terms to a tile, by the list of their indices.
template <class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_by_list(Cursor<I>& cursor, T scale, T unit, T* tile,
                                                    std::size_t first, std::size_t end) {
  const I* const indices = cursor.indices;
  const float* const values = cursor.values;
  for (;;) {
    std::size_t next = cursor.next;
    for (; indices[next + 3] < end; next += 4) {
      for (std::size_t i = next; i < next + 4; ++i) {
        tile[indices[i] - first] += scale * (unit * values[i]);
      }
    }
    for (; indices[next] < end; ++next) {
      tile[indices[next] - first] += scale * (unit * values[next]);
    }
    cursor.next = next;
    if (next < cursor.count || cursor.count == 0) return;
    cursor.read_piece();
  }
}

// Adds consecutive terms to the entries of a tile that a bitmap marks. It has whole words.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_marked(const std::uint8_t* bitmap, const T* terms,
                                                   bool are_sparse, T* tile, std::size_t first,
                                                   std::size_t end) {
  const Vector<T> nothing = -Vector<T>{};  // adding +0 would change the sign of -0
  for (std::size_t at = first / 64 * 64; at < end; at += 64) {
    std::uint64_t word = load<std::uint64_t>(bitmap + at / 8);
    if (are_sparse || at < first || at + 64 > end) {
      for (word = bits_within(word, at, first, end); word != 0; word &= word - 1) {
        tile[at + __builtin_ctzll(word) - first] += *terms++;
      }
      continue;
    }
#pragma GCC unroll 16
    for (std::size_t j = 0; j < 64; j += kLanes<T>) {
      T* const sums = tile + (at + j - first);
      store_vector(sums, load_vector(sums) + expand(mask_at<T>(word, j), terms, nothing));
    }
  }
}

// Adds the terms of a message with a bitmap, or with all entries, to a tile of at most kTile.
template <class T, class I>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_by_masks(Cursor<I>& cursor, T scale, T unit, T* tile,
                                                     std::size_t first, std::size_t end) {
  const std::uint8_t* const bitmap = cursor.message->bitmap;
  if (bitmap == nullptr) {
    const float* const values = cursor.take(end - first);
    for (std::size_t i = 0; i < end - first; ++i) tile[i] += scale * (unit * values[i]);
    return;
  }
  std::size_t count = 0;
  for (std::size_t at = first / 64 * 64; at < end; at += 64) {
    const std::uint64_t word = load<std::uint64_t>(bitmap + at / 8);
    count += __builtin_popcountll(bits_within(word, at, first, end));
  }
  // In steps of 64, so that the processor can predict the end of the loop.
  const float* const values = cursor.take(count);
  alignas(64) T terms[kTile + 64];
  for (std::size_t i = 0; i < count; i += 64) {
    for (std::size_t j = 0; j < 64; ++j) terms[i + j] = scale * (unit * values[i + j]);
  }
  add_marked(bitmap, terms, count < kMinMaskDensity<T> * (end - first), tile, first, end);
}

// Unlike stores that bypass the caches, these let the memory work while entries are decoded.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void clear_tile(T* tile, std::size_t count) {
  constexpr std::size_t kLine = 64 / sizeof(T);
  std::size_t i = 0;
  for (; i + kLine <= count; i += kLine) {
    fetch_ahead(tile + i);
    for (std::size_t j = 0; j < kLine; j += kLanes<T>) store_vector(tile + i + j, Vector<T>{});
  }
  std::fill(tile + i, tile + count, T{0});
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
    if (!sum.adds) clear_tile(out, stop - first);
    for (Cursor<I>* cursor = cursors; cursor < last; ++cursor) {
      const T unit = range.unit<T>(cursor->message->units, block);
      if (cursor->message->is_dense()) {
        add_by_masks(*cursor, sum.scale, unit, out, first, stop);
      } else {
        add_by_list(*cursor, sum.scale, unit, out, first, stop);
      }
    }
    if (stop == range.end_of(block)) ++block;
    out += stop - first;
    first = stop;
  }
}
