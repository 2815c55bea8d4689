// The work of block_sync.cpp on one block; see foreach_isa.hpp.
//
// The formulas are written once, for V = float and for a vector of floats. Every product is rounded
// before it is added, so both give the same bits.

// The parameters from which a rank continues, as T holds them.
template <class T, class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V anchor(V common, V residual, float ahead) {
  const V exact = common - ahead * residual;
  if constexpr (std::is_same_v<T, BFloat16> && !std::is_same_v<V, float>) {
    return reinterpret_cast<V>(bfloat16_words(exact) & 0xffff0000);
  }
  T held[sizeof(V) / sizeof(float)];
  write(held, exact);
  return read<V>(held);
}

template <class V, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V accumulate(const SyncArrays<T>& a, std::size_t i,
                                                float ahead) {
  V residual = read<V>(a.residual + i);
  if (a.params == nullptr) return residual;
  residual += anchor<T>(read<V>(a.common + i), residual, ahead) - read<V>(a.params + i);
  write(a.residual + i, residual);
  return residual;
}

// Add the change of a block of n entries to the residual. While the next entries are read, take the
// snapshot of these and collect their candidates. Return the largest magnitude of the residual.
template <class T>
PAROPT_TARGET std::int32_t accumulate_block(const SyncArrays<T> a, std::size_t first, std::size_t n,
                                            float ahead, Candidates& candidates) {
  constexpr std::size_t kLine = 64 / sizeof(T);
  const bool aligned =
      a.params != nullptr && reinterpret_cast<std::uintptr_t>(a.snapshot + first) % 64 == 0;
  Candidates found = candidates;  // a copy stays in registers
  Keys lanes{};
  std::size_t done = 0;
  for (; done + 64 <= n; done += 64) {
    for (std::size_t i = first + done; i < first + done + 64; i += kLine) {
      for (std::size_t j = 0; j < kLine; j += kFloats) {
        const Keys keys = reinterpret_cast<Keys>(accumulate<Floats>(a, i + j, ahead)) & 0x7fffffff;
        lanes = keys > lanes ? keys : lanes;
      }
      fetch_ahead(a.residual + i);
      if (!aligned) continue;
      fetch_ahead(a.params + i, a.common + i);
      stream_line(a.snapshot + i, a.params + i);
    }
    found.collect(a.residual + first, done, done + 64);
  }
  if (a.params != nullptr) {
    const std::size_t rest = aligned ? done : 0;
    stream_bytes(reinterpret_cast<std::uint8_t*>(a.snapshot + first + rest),
                 reinterpret_cast<const std::uint8_t*>(a.params + first + rest),
                 (n - rest) * sizeof(T));
  }
  std::int32_t largest = 0;
  for (std::size_t j = 0; j < kFloats; ++j) largest = lanes[j] > largest ? lanes[j] : largest;
  for (std::size_t i = first + done; i < first + n; ++i) {
    largest = std::max(largest, magnitude(accumulate<float>(a, i, ahead)));
  }
  found.collect(a.residual + first, done, n);
  candidates = found;
  return largest;
}

template <class T>
PAROPT_TARGET bool select_block(const SyncArrays<T>& a, std::size_t first, float ahead,
                                const BlockRecord& record, std::uint64_t seed, std::int32_t& guess,
                                std::uint8_t* out) {
  const std::size_t n = record.n, k = record.k;
  alignas(64) std::uint16_t positions[kPaddedBlock];
  Candidates found(positions, k == n ? 0 : guess, kMargin);
  const std::int32_t largest = accumulate_block(a, first, n, ahead, found);
  if (largest >= static_cast<std::int32_t>(FloatBits<float>::kInfinity)) {
    std::fill_n(out, record.bytes, 0);
    return false;
  }
  float* const residual = a.residual + first;
  alignas(64) float values[kSyncBlock];
  top_positions(residual, n, k, largest, found, guess, Lookahead<T, false>(a, first + n));
#pragma GCC unroll 8
  for (std::size_t i = 0; i < k; ++i) values[i] = residual[positions[i]];
  write_record(record, positions, values, seed, out);
#pragma GCC unroll 8
  for (std::size_t i = 0; i < k; ++i) residual[positions[i]] = values[i];
  return true;
}

// Sum the records at `offset` of all messages, in their order; return whether all are valid.
template <class Next = NoLookahead>
PAROPT_TARGET bool sum_records(const BlockMessages& messages, std::size_t offset,
                               const BlockRecord& record, float* sum, Next next = {}) {
  alignas(64) std::uint16_t positions[kPaddedBlock];
  alignas(64) float values[kSyncBlock];
  std::fill_n(sum, record.n, 0.0f);
  for (const std::uint8_t* message : messages) {
    for (std::size_t i = 0; i < record.bytes; i += 64) fetch_ahead(message + offset + i);
    if (!read_record(record, message + offset, positions, values)) return false;
    std::size_t i = 0;
    for (; i + 16 <= record.k; i += 16) {
      next.fetch_line();
      for (std::size_t j = 0; j < 16; ++j) sum[positions[i + j]] += values[i + j];
    }
    for (; i < record.k; ++i) sum[positions[i]] += values[i];
  }
  return true;
}

PAROPT_TARGET inline bool add_block(float* dense, const BlockMessages& messages, std::size_t offset,
                                    const BlockRecord& record) {
  alignas(64) float sum[kSyncBlock];
  if (!sum_records(messages, offset, record, sum)) return false;
  for (std::size_t i = 0; i < record.n; ++i) dense[i] += sum[i];
  return true;
}

template <class V, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void outer_step(const SyncArrays<T>& a, std::size_t i,
                                                   const float* sum, const OuterRates& rates) {
  V mean = rates.share * read<V>(sum);
  if (a.momentum != nullptr) {
    const V momentum = rates.momentum * read<V>(a.momentum + i) + mean;
    write(a.momentum + i, momentum);
    mean += rates.momentum * momentum;
  }
  const V common = read<V>(a.common + i) - rates.rate * mean;
  const V progress = read<V>(a.params + i) - read<V>(a.snapshot + i);
  const V params = anchor<T>(common, read<V>(a.residual + i), rates.ahead) + progress;
  write(a.common + i, common);
  write(a.params + i, params);
}

template <class T>
PAROPT_TARGET bool apply_block(const SyncArrays<T> a, std::size_t first,
                               const BlockMessages& messages, std::size_t offset,
                               const BlockRecord record, const OuterRates rates) {
  alignas(64) float sum[kSyncBlock];
  if (!sum_records(messages, offset, record, sum, Lookahead<T, true>(a, first))) return false;
  std::size_t i = 0;
  for (; i + 16 <= record.n; i += 16) {
    const std::size_t at = first + i;
    fetch_ahead(a.params + at, a.snapshot + at, a.common + at, a.residual + at);
    for (std::size_t j = 0; j < 16; j += kFloats) outer_step<Floats>(a, at + j, sum + i + j, rates);
  }
  for (; i < record.n; ++i) outer_step<float>(a, first + i, sum + i, rates);
  return true;
}
