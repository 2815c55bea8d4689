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

// Copy those of 8 positions whose key is at least `least`, and count them. May write 8 entries.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t keep_selected(const std::uint16_t* positions,
                                                             const std::int32_t* keys,
                                                             std::int32_t least,
                                                             std::uint16_t* out) {
#if PAROPT_LEVEL > 0
  const __m256i wins = _mm256_cmpgt_epi32(_mm256_load_si256(reinterpret_cast<const __m256i*>(keys)),
                                          _mm256_set1_epi32(least - 1));
  const int byte = _mm256_movemask_ps(_mm256_castsi256_ps(wins));
  Eight places;
  std::memcpy(&places, kByteOnes.at[byte], sizeof places);
  const __m128i all = _mm_loadu_si128(reinterpret_cast<const __m128i*>(positions));
  const auto order = reinterpret_cast<__m128i>(places * 0x0202 + 0x0100);  // two bytes of each
  _mm_storeu_si128(reinterpret_cast<__m128i*>(out), _mm_shuffle_epi8(all, order));
  return static_cast<std::size_t>(__builtin_popcount(byte));
#else
  std::size_t kept = 0;
  for (std::size_t j = 0; j < 8; ++j) {
    out[kept] = positions[j];
    kept += keys[j] >= least;
  }
  return kept;
#endif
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
    kept += keep_selected(positions + i, keys + i, threshold.least, positions + kept);
  }
  guess = threshold.least;
}
