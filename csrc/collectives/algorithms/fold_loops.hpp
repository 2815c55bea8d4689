// The loops of fold.cpp; see foreach_isa.hpp.

// One register of A. The compiler would keep a wider vector on the stack.
template <class A>
struct Register {
  static constexpr std::size_t kItems = (16 << PAROPT_LEVEL) / sizeof(A);
  typedef A Vector __attribute__((vector_size(kItems * sizeof(A))));
  typedef std::uint32_t Bits __attribute__((vector_size(kItems * 4)));
  typedef std::uint16_t Halves __attribute__((vector_size(kItems * 2)));
};
template <class A>
using Vector = typename Register<typename Accumulator<A>::type>::Vector;

// Load and store one register, with the conversions of base/half.hpp.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<T> load_wide(const T* from) {
  Vector<T> values;
  std::memcpy(&values, from, sizeof values);
  return values;
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void store_wide(T* to, Vector<T> values) {
  std::memcpy(to, &values, sizeof values);
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<float> load_wide(const BFloat16* from) {
  Register<float>::Halves halves;
  std::memcpy(&halves, from, sizeof halves);
#if PAROPT_LEVEL == 1
  return Vector<float>(_mm256_slli_epi32(_mm256_cvtepu16_epi32(__m128i(halves)), 16));
#else
  Register<float>::Bits bits = {};
  for (std::size_t i = 0; i < Register<float>::kItems; ++i) bits[i] = halves[i];
  return Vector<float>(bits << 16);
#endif
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void store_wide(BFloat16* to, Vector<float> values) {
  auto bits = Register<float>::Bits(values);
  bits =
      values != values ? (bits >> 16 & 0x8000) | 0x7fc0 : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
  const auto halves = __builtin_convertvector(bits, Register<float>::Halves);
  std::memcpy(to, &halves, sizeof halves);
}

#if PAROPT_LEVEL == 0 && !PAROPT_NEON
// In software these conversions are long, and inlining them adds seconds to the build.
[[gnu::noinline]] static Vector<float> widened_in_software(const Float16* from) {
  return Vector<float>{to_float(from[0]), to_float(from[1]), to_float(from[2]), to_float(from[3])};
}

[[gnu::noinline]] static void round_in_software(Float16* to, Vector<float> values) {
  for (int i = 0; i < 4; ++i) to[i] = rounded<Float16>(values[i]);
}
#endif

PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<float> load_wide(const Float16* from) {
#if PAROPT_LEVEL == 2
  return _mm512_maskz_cvtph_ps(0xffff, _mm256_loadu_si256(reinterpret_cast<const __m256i*>(from)));
#elif PAROPT_LEVEL == 1
  return _mm256_cvtph_ps(_mm_loadu_si128(reinterpret_cast<const __m128i*>(from)));
#elif PAROPT_NEON
  return neon::load_float16(from);
#else
  return widened_in_software(from);
#endif
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE void store_wide(Float16* to, Vector<float> values) {
#if PAROPT_LEVEL == 2
  const __m256i halves = _mm512_maskz_cvtps_ph(0xffff, values, _MM_FROUND_TO_NEAREST_INT);
  std::memcpy(to, &halves, sizeof halves);
#elif PAROPT_LEVEL == 1
  const __m128i halves = _mm256_cvtps_ph(values, _MM_FROUND_TO_NEAREST_INT);
  std::memcpy(to, &halves, sizeof halves);
#elif PAROPT_NEON
  neon::store_float16(to, values);
#else
  round_in_software(to, values);
#endif
}

// The same for the first n elements of a register.
template <class A, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<A> load_some(const T* from, std::size_t n) {
  if (n >= Register<A>::kItems) return load_wide(from);
  T padded[Register<A>::kItems] = {};
  std::memcpy(padded, from, n * sizeof(T));
  return load_wide(padded);
}

template <class A, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void store_some(T* to, Vector<A> values, std::size_t n) {
  if (n >= Register<A>::kItems) return store_wide(to, values);
  T padded[Register<A>::kItems];
  store_wide(padded, values);
  std::memcpy(to, padded, n * sizeof(T));
}

// Real parts are in the even lanes.
template <class V, std::size_t... kLane>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V complex_product(V a, V b, std::index_sequence<kLane...>) {
  const V by_real = V{a[kLane / 2 * 2]...} * b;
  const V by_imaginary = V{a[kLane | 1]...} * V{b[kLane ^ 1]...};
  return by_real + by_imaginary * V{(kLane % 2 ? 1.f : -1.f)...};
}

// Of registers that were loaded from arrays of T. Integer sums and products are unsigned: they
// wrap.
template <Op kOp, class T, class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V folded(V own, V received) {
  if constexpr (kOp == Op::min) {
    return (received < own) | (received != received) ? received : own;
  } else if constexpr (kOp == Op::max) {
    return (received > own) | (received != received) ? received : own;
  } else if constexpr (kOp == Op::bit_and) {
    return received & own;
  } else if constexpr (kOp == Op::bit_or) {
    return received | own;
  } else if constexpr (kOp == Op::bit_xor) {
    return received ^ own;
  } else if constexpr (kOp == Op::prod && kIsComplex<T>) {
    return complex_product(received, own, std::make_index_sequence<sizeof(V) / sizeof(T)>());
  } else if constexpr (kOp == Op::prod) {
    return received * own;
  } else {
    return received + own;
  }
}

// An input as it is folded.
template <Op kOp, class A>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<A> prepared(Vector<A> values, const Adjustment<A>& by) {
  if constexpr (kOp == Op::max && std::is_unsigned_v<A>) return values ^ by.flipped;
  return values;
}

// A result as it is stored.
template <Op kOp, class A>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vector<A> finished(Vector<A> values, const Adjustment<A>& by) {
  if constexpr (std::is_integral_v<A>) {
    return prepared<kOp>(values, by);
  } else if constexpr (kOp == Op::sum) {
    if (by.factor != A{1}) return values * by.factor;
    if (by.divisor != A{1}) return values / by.divisor;
  } else if constexpr (kOp == Op::prod) {
    // Which NaN comes out depends on the processor, and on how the compiler orders the factors.
    return values == values ? values : Vector<A>{} + std::numeric_limits<A>::quiet_NaN();
  }
  return values;
}

template <Op kOp, class T>
PAROPT_TARGET void fold_all(float* own, const T* received, std::size_t n) {
  for (std::size_t i = 0; i < n; i += Register<float>::kItems) {
    const auto next = load_some<float>(received + i, n - i);
    const auto both = folded<kOp, T>(load_some<float>(own + i, n - i), next);
    store_some<float>(own + i, finished<kOp, float>(both, {}), n - i);
  }
}

template <class To, class From>
PAROPT_TARGET void convert_all(To* out, const From* in, std::size_t n, float divisor) {
  for (std::size_t i = 0; i < n; i += Register<float>::kItems) {
    const auto values = load_some<float>(in + i, n - i);
    store_some<float>(out + i, finished<Op::sum, float>(values, {1, divisor}), n - i);
  }
}

template <class T>
PAROPT_TARGET void weigh_all(T* out, T a, const T* x, T b, const T* y, std::size_t n) {
  constexpr std::size_t kItems = kLine / sizeof(T);
  std::size_t i = 0;
  for (; i + kItems <= n; i += kItems) {
    fetch_ahead(y + i);
    T line[kItems];
    for (std::size_t j = 0; j < kItems; ++j) line[j] = a * x[i + j] + b * y[i + j];
    for (std::size_t j = 0; j < kItems; ++j) out[i + j] = line[j];
  }
  for (; i < n; ++i) out[i] = a * x[i] + b * y[i];
}

// Several registers are folded at a time, so that each visit to an input uses whole cache lines.
// They are from two places of the vectors, which keeps more lines in flight between cores.
template <Op kOp, class A, class T>
PAROPT_TARGET void reduce_all(const void* const* in, int inputs, void* const* out, int outputs,
                              std::size_t n, const Adjustment<A> by) {
  constexpr std::size_t kItems = Register<A>::kItems, kRegisters = 8,
                        kRun = kRegisters / 2 * kItems;
  const auto input = [&](int i) { return static_cast<const T*>(in[i]); };
  const auto output = [&](int i) { return static_cast<T*>(out[i]); };
  const std::size_t apart = n / (2 * kRun) * kRun;
  const std::size_t ahead = inputs <= 4 ? kAhead / 2 / sizeof(T) : n;  // many inputs overlap anyway
  const auto place = [=](std::size_t r) { return r / 4 * apart + r % 4 * kItems; };
  for (std::size_t at = 0; at < apart; at += kRun) {
    for (int i = 0; i < inputs && at + ahead < apart; ++i) {
      for (std::size_t line = 0; line < kRun; line += kLine / sizeof(T)) {
        __builtin_prefetch(input(i) + at + ahead + line);
        __builtin_prefetch(input(i) + at + ahead + line + apart);
      }
    }
    Vector<A> sums[kRegisters];
#pragma GCC unroll 8
    for (std::size_t r = 0; r < kRegisters; ++r) {
      sums[r] = prepared<kOp>(load_wide(input(0) + at + place(r)), by);
    }
    for (int i = 1; i < inputs; ++i) {
      const T* const from = input(i) + at;
#pragma GCC unroll 8
      for (std::size_t r = 0; r < kRegisters; ++r) {
        sums[r] = folded<kOp, T>(sums[r], prepared<kOp>(load_wide(from + place(r)), by));
      }
    }
#pragma GCC unroll 8
    for (std::size_t r = 0; r < kRegisters; ++r) sums[r] = finished<kOp>(sums[r], by);
    for (int o = 0; o < outputs; ++o) {
      T* const to = output(o) + at;
#pragma GCC unroll 8
      for (std::size_t r = 0; r < kRegisters; ++r) store_wide(to + place(r), sums[r]);
    }
  }
  for (std::size_t at = 2 * apart; at < n; at += kItems) {
    Vector<A> sum = prepared<kOp>(load_some<A>(input(0) + at, n - at), by);
    for (int i = 1; i < inputs; ++i) {
      sum = folded<kOp, T>(sum, prepared<kOp>(load_some<A>(input(i) + at, n - at), by));
    }
    sum = finished<kOp>(sum, by);
    for (int o = 0; o < outputs; ++o) store_some<A>(output(o) + at, sum, n - at);
  }
}

PAROPT_TARGET inline void copy_bytes(char* out, const char* in, std::size_t bytes) {
  std::size_t at = 0;
  for (; at + kAhead + kLine <= bytes; at += kLine) {
    __builtin_prefetch(in + at + kAhead);
#if PAROPT_LEVEL > 0
    asm("prefetchw %0" : : "m"(out[at + kAhead]));  // does nothing where it is not known
#endif
    for (std::size_t i = 0; i < kLine; i += Register<char>::kItems) {
      store_wide(out + at + i, load_wide(in + at + i));
    }
  }
  std::memcpy(out + at, in + at, bytes - at);
}

// For at least a line.
PAROPT_TARGET inline void stream_bytes(char* out, const char* in, std::size_t bytes) {
  std::size_t at = 0;
#if PAROPT_LEVEL > 0
  at = -reinterpret_cast<std::uintptr_t>(out) % kLine;
  std::memcpy(out, in, at);
  for (; at + kLine <= bytes; at += kLine) {
    for (const std::size_t half : {at, at + kLine / 2}) {
      const __m256i values = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(in + half));
      _mm256_stream_si256(reinterpret_cast<__m256i*>(out + half), values);
    }
  }
  _mm_sfence();
#endif
  std::memcpy(out + at, in + at, bytes - at);
}
