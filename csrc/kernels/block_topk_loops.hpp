// The exact Top-k of one block of finite values. Loops of block_sync.cpp; see foreach_isa.hpp.
//
// Neighbouring blocks have similar thresholds. So one pass collects the entries above a guess, and
// a bisection among these few finds the threshold. The guess changes the speed, never the result.

// Signed, since AVX2 compares signed integers only.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::int32_t magnitude(float x) {
  return static_cast<std::int32_t>(key_of(x));
}

// Fetches the next block of some arrays while the processor is busy with this one.
template <class T>
struct Lookahead {
  std::uintptr_t params, common, residual;
  std::size_t at, end;

  Lookahead(const SyncArrays<T>& arrays, std::size_t first)
      : params(reinterpret_cast<std::uintptr_t>(arrays.params)),
        common(reinterpret_cast<std::uintptr_t>(arrays.common)),
        residual(reinterpret_cast<std::uintptr_t>(arrays.residual)),
        at(first),
        end(arrays.params == nullptr ? 0 : std::min(arrays.n, first + kSyncBlock)) {}

  PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_line() {
    if (at >= end) return;
    __builtin_prefetch(reinterpret_cast<const void*>(params + at * sizeof(T)), 0, 2);
    __builtin_prefetch(reinterpret_cast<const void*>(common + at * sizeof(float)), 0, 2);
    __builtin_prefetch(reinterpret_cast<const void*>(residual + at * sizeof(float)), 0, 2);
    at += 16;
  }
};

template <class Next>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t collect(const float* x, std::size_t n,
                                                       std::int32_t least, std::uint16_t* positions,
                                                       Next& next) {
  std::size_t count = 0, i = 0;
  Eight base{};
  for (; i + 64 <= n; i += 64) {
    next.fetch_line();
    next.fetch_line();
    const std::uint64_t bits = at_least64(x + i, static_cast<std::uint32_t>(least));
    for (int j = 0; j < 64; j += 8) count = append_ones(positions, count, bits >> j & 255, base);
  }
  for (; i < n; ++i) {
    positions[count] = static_cast<std::uint16_t>(i);
    count += magnitude(x[i]) >= least;
  }
  return count;
}

// The entries of a magnitude of at least `least` are selected, but for the last `surplus` ties.
struct Threshold {
  std::int32_t least;
  std::size_t surplus;
};

// All `count` keys are in [low, high); zeros follow them up to a multiple of 32.
template <class Next>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Threshold bisect(const std::int32_t* keys, std::size_t count,
                                                    std::size_t k, std::int32_t low,
                                                    std::int32_t high, Next& next) {
  const std::size_t padded = ceil_div(count, 32) * 32;
  while (count > k && high - low > 1) {
    for (int i = 0; i < 6; ++i) next.fetch_line();
    const std::int32_t middle = low + (high - low) / 2;
    std::uint32_t below = 0;
#pragma GCC unroll 4
    for (std::size_t i = 0; i < padded; ++i) below += keys[i] < middle;
    const bool enough = padded - below >= k;
    count = enough ? padded - below : count;
    low = enough ? middle : low;
    high = enough ? high : middle;
  }
  return {low, count - k};
}

// Write the positions of the k largest of n magnitudes, ascending; ties go to the lowest.
template <class Next>
PAROPT_TARGET void top_positions(const float* x, std::size_t n, std::size_t k, std::int32_t largest,
                                 std::int32_t& guess, std::uint16_t* positions, Next next) {
  constexpr std::int64_t kMargin = 1 << 20;  // an eighth of the way to half the magnitude
  std::int32_t low = k == n ? 0 : std::min(guess, largest);
  std::size_t count = 0;
  for (std::int64_t margin = kMargin; count < k; margin *= 4) {
    low = static_cast<std::int32_t>(std::max<std::int64_t>(0, low - margin));
    count = collect(x, n, low, positions, next);
  }
  if (count == k) return;
  alignas(64) std::int32_t keys[kPaddedBlock];
#pragma GCC unroll 8
  for (std::size_t i = 0; i < count; ++i) keys[i] = magnitude(x[positions[i]]);
  std::fill_n(keys + count, 32, 0);
  Threshold threshold = bisect(keys, count, k, low, largest + 1, next);
  for (std::size_t i = count; threshold.surplus > 0;) {
    if (keys[--i] == threshold.least) keys[i] = -1, --threshold.surplus;
  }
  std::fill_n(positions + count, 8, 0);
  for (std::size_t i = 0, kept = 0; i < count; i += 8) {
    next.fetch_line();
    for (std::size_t j = 0; j < 8; ++j) {
      positions[kept] = positions[i + j];
      kept += keys[i + j] >= threshold.least;
    }
  }
  guess = threshold.least;
}
