// The loops of reduce.cpp; see foreach_isa.hpp.

template <class T>
PAROPT_TARGET void add_block(T* out, const T* in, std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) out[i] += in[i];
}

template <class I>
PAROPT_TARGET I largest(const I* indices, std::size_t k) {
  I most = 0;
  for (std::size_t i = 0; i < k; ++i) most = indices[i] > most ? indices[i] : most;
  return most;
}

template <class T>
PAROPT_TARGET KeyOf<T> largest_key(const T* values, std::size_t n) {
  KeyOf<T> most = 0;
  for (std::size_t i = 0; i < n; ++i) most = key_of(values[i]) > most ? key_of(values[i]) : most;
  return most;
}

// Whether the indices ascend strictly and the last one is below n.
template <class I>
PAROPT_TARGET bool rising(const I* indices, std::size_t k, std::size_t n) {
  I falls = k > 0 && indices[k - 1] >= n;  // as wide as an index, so that the loop vectorizes
  for (std::size_t i = 1; i < k; ++i) falls |= indices[i] <= indices[i - 1];
  return !falls;
}

// Add the entries with indices below `end`, from entry `at` on, to a block that begins at index
// `begin`. Return the number of the next entry.
template <class T, class I>
PAROPT_TARGET std::size_t add_below(T* block, std::size_t begin, std::size_t end, const I* indices,
                                    const T* values, std::size_t at, std::size_t k, T scale) {
  for (; at < k && indices[at] < end; ++at) block[indices[at] - begin] += scale * values[at];
  return at;
}

// List the non-zero entries of a block, whose first index is `first`; return their number.
template <class T, class I>
PAROPT_TARGET std::size_t take_nonzeros(const T* block, std::size_t count, I first, I* indices,
                                        T* values) {
  std::uint16_t places[kBlock / sizeof(T) + kPlaceSlack];
  const auto nonzeros = [=](std::size_t i) PAROPT_TARGET
      __attribute__((always_inline)) { return at_least64(block + i, KeyOf<T>{1}); };
  const std::size_t tail = count / 64 * 64;
  std::uint16_t* end = append_ones_of_words<true>(tail, 0, places, nonzeros);
  if (tail < count) end = append_ones(at_least(block + tail, count - tail, KeyOf<T>{1}), tail, end);
  const auto found = static_cast<std::size_t>(end - places);
  for (std::size_t j = 0; j < found; ++j) {
    indices[j] = static_cast<I>(first + places[j]);
    values[j] = block[places[j]];
  }
  return found;
}

// Copy whole cache lines with non-temporal stores; `out` is aligned to a line.
PAROPT_TARGET void stream_lines(char* out, const char* in, std::size_t bytes) {
#if PAROPT_LEVEL > 0
  for (std::size_t at = 0; at < bytes; at += 32) {
    _mm256_stream_si256(reinterpret_cast<__m256i*>(out + at),
                        _mm256_loadu_si256(reinterpret_cast<const __m256i*>(in + at)));
  }
#else
  std::memcpy(out, in, bytes);
#endif
}

// 64 partial sums, so that no addition waits for another.
PAROPT_TARGET float sum_all(const float* in, std::size_t n) {
  float sums[64] = {}, total = 0;
  std::size_t i = 0;
  for (; i + 64 <= n; i += 64) {
    for (std::size_t j = 0; j < 64; j += 16) fetch_ahead(in + i + j);
    for (std::size_t j = 0; j < 64; ++j) sums[j] += in[i + j];
  }
  for (; i < n; ++i) total += in[i];
  for (const float sum : sums) total += sum;
  return total;
}
