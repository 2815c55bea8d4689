// The loops of tolerance.hpp; see foreach_isa.hpp. All passes over a block stay in the L1 cache.

namespace {

using namespace tolerance;

#include "kernels/tolerance/packing_loops.hpp"

// As many numbers as a vector has codes.
template <class T>
struct Numbers {
  static constexpr std::size_t kParts = sizeof(T) / 4;
  static constexpr std::size_t kEach = kLanes / kParts;
  Vector<T> parts[kParts];
};

// Round to the nearest integers, with ties to even, in two's complement.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Codes to_codes(const Numbers<T>& x) {
#if PAROPT_LEVEL == 2
  if constexpr (sizeof(T) == 4) {
    return reinterpret_cast<Codes>(_mm512_maskz_cvtps_epi32(0xffff, x.parts[0]));
  } else {
    const __m512i low = _mm512_castsi256_si512(_mm512_maskz_cvtpd_epi32(0xff, x.parts[0]));
    const __m256i high = _mm512_maskz_cvtpd_epi32(0xff, x.parts[1]);
    return reinterpret_cast<Codes>(_mm512_maskz_inserti64x4(0xff, low, high, 1));
  }
#elif PAROPT_LEVEL == 1
  if constexpr (sizeof(T) == 4) {
    return reinterpret_cast<Codes>(_mm256_cvtps_epi32(x.parts[0]));
  } else {
    return reinterpret_cast<Codes>(
        _mm256_set_m128i(_mm256_cvtpd_epi32(x.parts[1]), _mm256_cvtpd_epi32(x.parts[0])));
  }
#else
  // In the sum with this number, the last bit has the value 1.
  constexpr double kShifter = 0x1.8p52;
  Codes codes{};
  for (std::size_t i = 0; i < kLanes; ++i) {
    codes[i] = key_of(x.parts[i / x.kEach][i % x.kEach] + kShifter);
  }
  return codes;
#endif
}

// One vector of the codes, less their offset.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<T> from_codes(const std::uint32_t* codes,
                                                        std::uint32_t offset) {
  constexpr std::size_t kBytes = 4 * Numbers<T>::kEach;
  const auto x = read<typename VectorOf<std::uint32_t, kBytes>::Type>(codes) - offset;
#if PAROPT_LEVEL == 2  // GCC would convert by halves
  if constexpr (sizeof(T) == 8) return _mm512_maskz_cvtepi32_pd(0xff, reinterpret_cast<__m256i>(x));
#elif PAROPT_LEVEL == 1
  if constexpr (sizeof(T) == 8) return _mm256_cvtepi32_pd(reinterpret_cast<__m128i>(x));
#endif
  using Signed = typename VectorOf<std::int32_t, kBytes>::Type;
  return __builtin_convertvector(reinterpret_cast<Signed>(x), Vector<T>);
}

enum class Across { max, sum };

// Reduce the lanes of a vector of T.
template <Across kHow, class T, class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T across(V x) {
  if constexpr (sizeof(V) == 2 * sizeof(T)) {
    return kHow == Across::sum ? x[0] + x[1] : (x[0] > x[1] ? x[0] : x[1]);
  } else {
    using Half = typename VectorOf<T, sizeof(V) / 2>::Type;
    const Half a = read<Half>(&x);
    const Half b = read<Half>(reinterpret_cast<const char*>(&x) + sizeof a);
    return across<kHow, T>(kHow == Across::sum ? a + b : (a > b ? a : b));
  }
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE bool is_any(Codes mask) {
#if PAROPT_LEVEL == 2
  return _mm512_movepi32_mask(reinterpret_cast<__m512i>(mask)) != 0;
#elif PAROPT_LEVEL == 1
  return _mm256_movemask_epi8(reinterpret_cast<__m256i>(mask)) != 0;
#else
  return (mask[0] | mask[1] | mask[2] | mask[3]) != 0;
#endif
}

struct Extent {
  double peak;  // the largest magnitude; infinite if there is a NaN
  bool has_negative;
};

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Extent extent_of(const T* block) {
  using V = Vector<T>;
  constexpr std::size_t kEach = Numbers<T>::kEach;
  V high{};
  V low{};
  V total{};  // keeps a NaN, which the comparisons may drop
  for (std::size_t i = 0; i < kBlock; i += 2 * kEach) {
    const V a = read<V>(block + i);
    const V b = read<V>(block + i + kEach);
    const V larger = a > b ? a : b;
    const V smaller = a < b ? a : b;
    high = high > larger ? high : larger;
    low = low < smaller ? low : smaller;
    total += a + b;
  }
  if (is_any(reinterpret_cast<Codes>(total != total))) return {HUGE_VAL, false};
  const V depth = -low;
  return {across<Across::max, T>(high > depth ? high : depth),
          is_any(reinterpret_cast<Codes>(low < 0))};
}

// The numbers of a block whose magnitude is below a limit.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE int count_below(const T* block, T limit, bool with_zeros) {
  using V = Vector<T>;
  const V for_zero = V{} + (with_zeros ? 0 : limit);
  V count{};
  for (std::size_t i = 0; i < kBlock; i += Numbers<T>::kEach) {
    const V x = read<V>(block + i);
    const V magnitude = x > -x ? x : -x;
    const V compared = x != 0 ? magnitude : for_zero;
    count += compared < limit ? V{} + 1 : V{};
  }
  return static_cast<int>(across<Across::sum, T>(count));
}

// Write the codes, and return how many are at most kFewSteps away from zero.
template <bool kLifts, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE int round_block(const T* block, T factor, std::uint32_t offset,
                                                   std::uint32_t* codes) {
  using V = Vector<T>;
  Codes small{};
  for (std::size_t i = 0; i < kBlock; i += kLanes) {
    Numbers<T> scaled;
    for (std::size_t part = 0; part < scaled.kParts; ++part) {
      const V x = read<V>(block + i + part * scaled.kEach);
      const V product = x * factor;
      const V least = x > 0 ? V{} + 1 : V{};
      scaled.parts[part] = kLifts ? (product > least ? product : least) : product;
    }
    const Codes rounded = to_codes(scaled);
    small -= reinterpret_cast<Codes>(rounded + kFewSteps <= 2 * kFewSteps);
    write(codes + i, rounded + offset);
  }
  return across<Across::sum, std::uint32_t>(small);
}

// Write the numbers of a record, plus `own` if kAdds. Returns its header.
template <bool kAdds, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Scale decode_block(const std::uint8_t* record, int width,
                                                      const T* own, T* out) {
  const Scale scale = scale_of<T>(record);
  const T step = power_of_two(scale.exponent);
  alignas(64) std::uint32_t codes[kBlock];
  kPackers[width - kMinWidth].unpack(record + sizeof(Header), codes);
  for (std::size_t i = 0; i < kBlock; i += Numbers<T>::kEach) {
    const Vector<T> x = from_codes<T>(codes + i, scale.offset(width)) * step;
    write(out + i, kAdds ? x + read<Vector<T>>(own + i) : x);
  }
  return scale;
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void divide_block(T* block, int divisor) {
  const bool has_exact_inverse = (divisor & (divisor - 1)) == 0;
  const T inverse = T{1} / divisor;
  for (std::size_t i = 0; i < kBlock; i += Numbers<T>::kEach) {
    const auto x = read<Vector<T>>(block + i);
    write(block + i, has_exact_inverse ? x * inverse : x / static_cast<T>(divisor));
  }
}

template <std::size_t kCount, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_numbers_ahead(const T* numbers) {
  for (std::size_t i = 0; i < kCount; i += 64 / sizeof(T)) fetch_ahead(numbers + i);
}

// A block on its way to a record, in three stages. Each needs the scalar results of the one before.
template <class T>
class Encoding {
 public:
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void add(const T* own, const std::uint8_t* arrived,
                                              const Hop& hop) {
    numbers_ = arrived ? sum_ : own;
    if (arrived && is_rejected(arrived)) {
      extent_ = {HUGE_VAL, false};
      return;
    }
    earlier_ = arrived ? decode_block<true>(arrived, hop.arrived_width, own, sum_) : Scale{};
    if (arrived && hop.divisor > 1) {
      divide_block(sum_, hop.divisor);
      earlier_.bound /= hop.divisor;
    }
    extent_ = extent_of(numbers_);
  }

  PAROPT_TARGET PAROPT_ALWAYS_INLINE void choose_step(const Hop& hop) {
    const auto [peak, is_signed] = extent_;
    passes_ = !may_overflow<T>(peak);
    if (!passes_) return;
    const int exponent = exponent_for<T>(peak, std::min(hop.width - is_signed, 31));
    const double error = peak > 0 ? power_of_two(exponent - is_signed) : 0;
    scale_ = {is_signed, earlier_.is_coarse, exponent, earlier_.bound + error};
    factor_ = power_of_two(-exponent);
    // The exact result's peak is at least this sum's, less its error.
    passes_ = hop.rtol == 0 || scale_.bound <= hop.rtol * (peak - earlier_.bound);
  }

  PAROPT_TARGET PAROPT_ALWAYS_INLINE void write(const Hop& hop, std::uint8_t* record) {
    alignas(64) std::uint32_t codes[kBlock];
    if (passes_ && round(hop, codes)) {
      store(record, scale_.header());
      kPackers[hop.width - kMinWidth].pack(codes, record + sizeof(Header));
    } else {
      std::memset(record, 0, record_bytes(hop.width));
      store(record, kRejected);
    }
  }

 private:
  // Returns false if the block's small numbers reject it.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE bool round(const Hop& hop, std::uint32_t* codes) {
    const bool is_owner = hop.rtol > 0;
    const int small = scale_.is_signed
                          ? round_block<false>(numbers_, factor_, scale_.offset(hop.width), codes)
                          : round_block<true>(numbers_, factor_, 0, codes);
    if (earlier_.is_coarse ? !is_owner : small < kManySmall) return true;
    const double step = power_of_two(scale_.exponent);
    const T limit = kFewSteps * (earlier_.is_coarse ? std::max(step, 2 * earlier_.bound) : step);
    scale_.is_coarse = count_below(numbers_, limit, earlier_.is_coarse) >= kManySmall;
    return !(scale_.is_coarse && is_owner);
  }

  alignas(64) T sum_[kBlock];
  const T* numbers_;
  Scale earlier_;
  Extent extent_;
  Scale scale_;
  T factor_;
  bool passes_;
};

// Three blocks are in different stages at a time, so that their latencies overlap.
template <class T>
PAROPT_TARGET void encode_blocks(const T* own, const std::uint8_t* arrived, std::size_t blocks,
                                 const Hop hop, std::uint8_t* records) {
  constexpr std::size_t kSlots = 4;
  Encoding<T> slots[kSlots];
  for (std::size_t i = 0; i < blocks + 2; ++i) {
    if (i < blocks) {
      fetch_numbers_ahead<kBlock / 2>(own + i * kBlock);
      const auto* const record = arrived ? arrived + i * record_bytes(hop.arrived_width) : nullptr;
      slots[i % kSlots].add(own + i * kBlock, record, hop);
      fetch_numbers_ahead<kBlock / 2>(own + i * kBlock + kBlock / 2);
    }
    if (1 <= i && i <= blocks) slots[(i - 1) % kSlots].choose_step(hop);
    if (2 <= i) slots[(i - 2) % kSlots].write(hop, records + (i - 2) * record_bytes(hop.width));
  }
}

template <class T>
PAROPT_TARGET void decode_blocks(const std::uint8_t* records, std::size_t blocks, int width,
                                 T* out) {
  for (std::size_t i = 0; i < blocks; ++i, out += kBlock, records += record_bytes(width)) {
    fetch_numbers_ahead<kBlock>(out);
    if (is_rejected(records)) {
      std::fill_n(out, kBlock, 0);
    } else {
      decode_block<false>(records, width, out, out);
    }
  }
}

}  // namespace
