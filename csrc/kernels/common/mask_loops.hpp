// Compare-to-mask, compress and expand for AVX-512, AVX2, NEON and plain C++; see foreach_isa.hpp.
//
// Bit j of a mask stands for lane j of a vector. Lanes have 4 or 8 bytes. AVX-512 has an
// instruction for each operation. AVX2 and NEON look up a permutation by the mask.

template <class T>
struct Simd {
  typedef T Vector __attribute__((vector_size(16 << PAROPT_LEVEL)));
};
template <class T>
using Vector = typename Simd<T>::Vector;
template <class T>
constexpr std::size_t kLanes = sizeof(Vector<T>) / sizeof(T);

// Below this share of ones, a loop over the ones is faster than compress and expand.
template <class T>
constexpr double kMinMaskDensity = PAROPT_LEVEL > 0 || PAROPT_NEON ? 1.0 / kLanes<T> : 0.6;

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<T> load_vector(const T* from) {
  Vector<T> x;
  std::memcpy(&x, from, sizeof x);
  return x;
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void store_vector(T* to, Vector<T> x) {
  std::memcpy(to, &x, sizeof x);
}

// Returns the mask of the vector that begins at this bit of a bitmap.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE unsigned mask_at(const void* bitmap, std::size_t bit) {
  constexpr std::size_t kCount = kLanes<T>;
  using Bytes = std::conditional_t<kCount == 16, std::uint16_t, std::uint8_t>;
  const unsigned bits = load<Bytes>(static_cast<const std::uint8_t*>(bitmap) + bit / 8);
  return bits >> bit % 8 & ((1u << kCount) - 1);
}

// Returns the mask of the signed integers that are greater than the bound.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE unsigned mask_above(Vector<T> x, T bound) {
#if PAROPT_LEVEL == 2
  const auto bounds = reinterpret_cast<__m512i>(Vector<T>{} + bound);
  if (sizeof(T) == 4) return _mm512_cmpgt_epi32_mask(reinterpret_cast<__m512i>(x), bounds);
  return _mm512_cmpgt_epi64_mask(reinterpret_cast<__m512i>(x), bounds);
#elif PAROPT_LEVEL == 1
  if (sizeof(T) == 4) return _mm256_movemask_ps(reinterpret_cast<__m256>(x > bound));
  return _mm256_movemask_pd(reinterpret_cast<__m256d>(x > bound));
#elif PAROPT_NEON
  const auto above = x > bound;
  if (sizeof(T) == 8) return vaddvq_u64(reinterpret_cast<uint64x2_t>(above) & uint64x2_t{1, 2});
  return vaddvq_u32(reinterpret_cast<uint32x4_t>(above) & uint32x4_t{1, 2, 4, 8});
#else
#if PAROPT_X86
  if (sizeof(T) == 4) return _mm_movemask_ps(reinterpret_cast<__m128>(x > bound));
#endif
  unsigned mask = 0;
  for (std::size_t j = 0; j < kLanes<T>; ++j) mask |= unsigned{x[j] > bound} << j;
  return mask;
#endif
}

// The same for the 32 integers of consecutive vectors.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint32_t mask32_above(const Vector<T>* x, T bound) {
#if PAROPT_LEVEL == 1
  if constexpr (sizeof(T) == 4) {  // one mask of bytes is cheaper than four of floats
    __m256i above[4];
    for (int i = 0; i < 4; ++i) above[i] = reinterpret_cast<__m256i>(x[i] > bound);
    const __m256i low = _mm256_packs_epi32(above[0], above[1]);
    const __m256i high = _mm256_packs_epi32(above[2], above[3]);
    const __m256i order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);  // packs works on halves
    return _mm256_movemask_epi8(_mm256_permutevar8x32_epi32(_mm256_packs_epi16(low, high), order));
  }
#endif
  std::uint32_t mask = 0;
  for (std::size_t j = 0; j < 32; j += kLanes<T>) mask |= mask_above(*x++, bound) << j;
  return mask;
}

#if PAROPT_LEVEL == 1 || PAROPT_NEON

// For each mask, where the parts of the result come from; -1 if from nowhere. AVX2 permutes parts
// of 32 bits, and NEON bytes.
template <std::size_t kCount>
struct Permutations {
  using Part = std::conditional_t<PAROPT_NEON, std::int8_t, std::int32_t>;
  alignas(32) Part compress[1 << kCount][kLanes<Part>] = {};
  alignas(32) Part expand[1 << kCount][kLanes<Part>] = {};

  constexpr Permutations() {
    for (unsigned mask = 0; mask < 1u << kCount; ++mask) {
      Part packed = 0;
      for (std::size_t part = 0; part < kLanes<Part>; ++part) {
        const bool is_set = mask >> (part * kCount / kLanes<Part>)&1;
        expand[mask][part] = is_set ? packed : -1;
        if (is_set) compress[mask][packed++] = static_cast<Part>(part);
      }
    }
  }
};
template <std::size_t kCount>
inline constexpr Permutations<kCount> kPermutations;

#endif

// Stores the lanes of the mask next to each other, and returns their end. Writes a whole vector.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T* compress(unsigned mask, Vector<T> x, T* to) {
#if PAROPT_LEVEL == 2
  // On Zen 4 the memory form is microcoded, and the zero-masked form waits for its last result.
  const auto bits = reinterpret_cast<__m512i>(x);
  _mm512_storeu_si512(to, sizeof(T) == 4 ? _mm512_mask_compress_epi32(bits, mask, bits)
                                         : _mm512_mask_compress_epi64(bits, mask, bits));
  return to + __builtin_popcountll(mask);
#elif PAROPT_LEVEL == 1
  const auto from = reinterpret_cast<__m256i>(load_vector(kPermutations<kLanes<T>>.compress[mask]));
  const __m256 packed = _mm256_permutevar8x32_ps(reinterpret_cast<__m256>(x), from);
  store_vector(to, reinterpret_cast<Vector<T>>(packed));
  return to + __builtin_popcountll(mask);
#elif PAROPT_NEON
  const uint8x16_t from = vreinterpretq_u8_s8(vld1q_s8(kPermutations<kLanes<T>>.compress[mask]));
  store_vector(to, reinterpret_cast<Vector<T>>(vqtbl1q_u8(reinterpret_cast<uint8x16_t>(x), from)));
  return to + __builtin_popcount(mask);
#else
  for (std::size_t j = 0; j < kLanes<T>; ++j) {
    *to = x[j];
    to += mask >> j & 1;
  }
  return to;
#endif
}

// Returns `others` with consecutive values in the lanes of the mask, and advances `from` past
// these values. Reads a whole vector.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<T> expand(unsigned mask, const T*& from,
                                                    Vector<T> others) {
#if PAROPT_LEVEL == 2
  const __m512i packed = _mm512_loadu_si512(from);
  const auto rest = reinterpret_cast<__m512i>(others);
  from += __builtin_popcountll(mask);
  return reinterpret_cast<Vector<T>>(sizeof(T) == 4 ? _mm512_mask_expand_epi32(rest, mask, packed)
                                                    : _mm512_mask_expand_epi64(rest, mask, packed));
#elif PAROPT_LEVEL == 1
  const auto order = reinterpret_cast<__m256i>(load_vector(kPermutations<kLanes<T>>.expand[mask]));
  const __m256 moved = _mm256_permutevar8x32_ps(reinterpret_cast<__m256>(load_vector(from)), order);
  from += __builtin_popcountll(mask);
  return reinterpret_cast<Vector<T>>(
      _mm256_blendv_ps(moved, reinterpret_cast<__m256>(others), _mm256_castsi256_ps(order)));
#elif PAROPT_NEON
  const uint8x16_t order = vreinterpretq_u8_s8(vld1q_s8(kPermutations<kLanes<T>>.expand[mask]));
  const auto packed = reinterpret_cast<uint8x16_t>(load_vector(from));
  from += __builtin_popcount(mask);
  return reinterpret_cast<Vector<T>>(
      vqtbx1q_u8(reinterpret_cast<uint8x16_t>(others), packed, order));
#else
  using Bits = std::make_signed_t<KeyOf<T>>;
  Vector<T> moved = {};
  Vector<Bits> is_set = {};
  for (std::size_t j = 0; j < kLanes<T>; ++j) {
    moved[j] = *from;
    is_set[j] = -static_cast<Bits>(mask >> j & 1);
    from += mask >> j & 1;
  }
  return reinterpret_cast<Vector<T>>((reinterpret_cast<Vector<Bits>>(moved) & is_set) |
                                     (reinterpret_cast<Vector<Bits>>(others) & ~is_set));
#endif
}

// Returns those bits of the word at position `at` of a bitmap that lie in [first, end).
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint64_t bits_within(std::uint64_t word, std::size_t at,
                                                             std::size_t first, std::size_t end) {
  if (at < first) word &= ~std::uint64_t{0} << (first - at);
  if (end - at < 64) word &= ~(~std::uint64_t{0} << (end - at));
  return word;
}
