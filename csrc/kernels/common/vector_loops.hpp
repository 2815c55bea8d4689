// Vectors of the width of an instruction set, read from and written to float32 or 16 bits; see
// foreach_isa.hpp. V is float or Floats.

// The type of the number that an entry of an array holds: its own, or Stored::Value.
template <class Stored>
Stored value_of(Stored, ...);
template <class Stored>
typename Stored::Value value_of(Stored, int);
template <class Stored>
using ValueOf = decltype(value_of(Stored{}, 0));

using Floats = float __attribute__((vector_size(16 << PAROPT_LEVEL)));
using Keys = std::int32_t __attribute__((vector_size(sizeof(Floats))));
using Words = std::uint32_t __attribute__((vector_size(sizeof(Floats))));
using Halves = std::uint16_t __attribute__((vector_size(sizeof(Floats) / 2)));
constexpr std::size_t kFloats = sizeof(Floats) / sizeof(float);

template <class V, class Stored, class T = ValueOf<Stored>>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V read(const Stored* from) {
  V x{};
  if constexpr (std::is_same_v<T, float>) {
    std::memcpy(&x, from, sizeof x);
  } else if constexpr (std::is_same_v<V, float>) {
    x = to_float(load<T>(reinterpret_cast<const std::uint8_t*>(from)));
  } else {
    Halves halves;
    std::memcpy(&halves, from, sizeof halves);
    if constexpr (std::is_same_v<T, BFloat16>) {
      return reinterpret_cast<V>(__builtin_convertvector(halves, Words) << 16);
    }
#if PAROPT_LEVEL == 2
    x = _mm512_maskz_cvtph_ps(0xffff, reinterpret_cast<__m256i>(halves));
#elif PAROPT_LEVEL == 1
    x = _mm256_cvtph_ps(reinterpret_cast<__m128i>(halves));
#elif PAROPT_NEON
    x = vcvt_f32_f16(reinterpret_cast<float16x4_t>(halves));
#else
    for (std::size_t i = 0; i < kFloats; ++i) x[i] = read<float>(from + i);
#endif
  }
  return x;
}

// The nearest bfloat16 is in the upper half of each word.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Words bfloat16_words(Floats x) {
  const auto bits = reinterpret_cast<Words>(x);
  return x == x ? bits + 0x7fff + (bits >> 16 & 1) : (bits & 0x80000000) | 0x7fc00000;
}

template <class Stored, class V, class T = ValueOf<Stored>>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void write(Stored* to, V x) {
  if constexpr (std::is_same_v<T, float>) {
    std::memcpy(to, &x, sizeof x);
  } else if constexpr (std::is_same_v<V, float>) {
    store(reinterpret_cast<std::uint8_t*>(to), rounded<T>(x));
  } else {
    Halves halves{};
    if constexpr (std::is_same_v<T, BFloat16>) {
      halves = __builtin_convertvector(bfloat16_words(x) >> 16, Halves);
    } else {
#if PAROPT_LEVEL == 2
      halves =
          reinterpret_cast<Halves>(_mm512_maskz_cvtps_ph(0xffff, x, _MM_FROUND_TO_NEAREST_INT));
#elif PAROPT_LEVEL == 1
      halves = reinterpret_cast<Halves>(_mm256_cvtps_ph(x, _MM_FROUND_TO_NEAREST_INT));
#elif PAROPT_NEON
      halves = reinterpret_cast<Halves>(vcvt_f16_f32(x));
#else
      for (std::size_t i = 0; i < kFloats; ++i) halves[i] = rounded<T>(x[i]).bits;
#endif
    }
    std::memcpy(to, &halves, sizeof halves);
  }
}
