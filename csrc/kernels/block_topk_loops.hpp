// The exact Top-k of one block of finite values. Loops of block_sync.cpp; see foreach_isa.hpp.
//
// Neighbouring blocks have similar thresholds. So the pass that computes the values also collects
// those above a guess, and a bisection among these few finds the threshold. The guess changes the
// speed, never the result.

// Signed, since AVX2 compares signed integers only.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::int32_t magnitude(float x) {
  return static_cast<std::int32_t>(key_of(x));
}

constexpr std::int64_t kMargin = 1 << 20;  // an eighth of the way to half the magnitude

// The ascending positions of the entries whose magnitude is at least a margin below a guess.
struct Candidates {
  std::uint16_t* positions;
  std::int32_t least;
  std::size_t count = 0;
  Eight base{};

  PAROPT_TARGET Candidates(std::uint16_t* room, std::int32_t guess, std::int64_t margin)
      : positions(room),
        least(static_cast<std::int32_t>(std::max<std::int64_t>(0, guess - margin))) {}

  // Look at the entries [i, end) of a block. Calls follow each other without gaps, and only the
  // last ends elsewhere than at a multiple of 64.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void collect(const float* x, std::size_t i, std::size_t end) {
    for (; i + 64 <= end; i += 64) {
      const std::uint64_t bits = at_least64(x + i, static_cast<std::uint32_t>(least));
      for (int j = 0; j < 64; j += 8) count = append_ones(positions, count, bits >> j & 255, base);
    }
    for (; i < end; ++i) {
      positions[count] = static_cast<std::uint16_t>(i);
      count += magnitude(x[i]) >= least;
    }
  }
};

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
    for (int i = 0; i < 3; ++i) next.fetch_line();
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

// Reduce the candidates to the k largest of n magnitudes; ties go to the lowest positions.
template <class Next>
PAROPT_TARGET void top_positions(const float* x, std::size_t n, std::size_t k, std::int32_t largest,
                                 Candidates found, std::int32_t& guess, Next next) {
  std::uint16_t* const positions = found.positions;
  for (std::int64_t margin = 2 * kMargin; found.count < k; margin *= 4) {
    found = Candidates(positions, std::min(found.least, largest), margin);
    found.collect(x, 0, n);
  }
  const std::size_t count = found.count;
  if (count == k) return;
  alignas(64) std::int32_t keys[kPaddedBlock];
#pragma GCC unroll 8
  for (std::size_t i = 0; i < count; ++i) keys[i] = magnitude(x[positions[i]]);
  std::fill_n(keys + count, 32, 0);
  Threshold threshold = bisect(keys, count, k, found.least, largest + 1, next);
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
