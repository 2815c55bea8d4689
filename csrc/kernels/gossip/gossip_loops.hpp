// The loops of gossip.cpp; see foreach_isa.hpp.

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T zero_unless(bool keep, T x) {
  KeyOf<T> bits;  // a choice between floats would not vectorize
  std::memcpy(&bits, &x, sizeof x);
  bits &= -static_cast<KeyOf<T>>(keep);
  std::memcpy(&x, &bits, sizeof x);
  return x;
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T or_zero(T x) {
  return zero_unless(key_of(x) < FloatBits<T>::kInfinity, x);
}

template <class T>
PAROPT_TARGET void narrow_difference(T share, const T* a, const T* b, std::size_t n,
                                     float* __restrict out) {
  for (std::size_t i = 0; i < n; ++i) out[i] = or_zero(static_cast<float>(share * (a[i] - b[i])));
}

template <class T>
PAROPT_TARGET void add_finite(T* __restrict copy, const float* change, std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) copy[i] += or_zero(change[i]);
}

template <class T>
PAROPT_TARGET void add_difference(T* out, T weight, const T* a, const T* b, std::size_t n) {
#pragma GCC ivdep  // out may be b
  for (std::size_t i = 0; i < n; ++i) out[i] += or_zero(weight * (a[i] - b[i]));
}

template <class T>
PAROPT_TARGET unsigned count_nonfinite(const T* x, std::size_t n) {
  unsigned count = 0;
  for (std::size_t i = 0; i < n; ++i) count += key_of(x[i]) >= FloatBits<T>::kInfinity;
  return count;
}

// Equal infinities cancel.
template <class T>
PAROPT_TARGET void add_unequal(T* __restrict out, T weight, const T* a, const T* b, std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) out[i] += zero_unless(a[i] != b[i], weight * (a[i] - b[i]));
}

template <class T>
PAROPT_TARGET void add_to_both(T* __restrict params, T* __restrict velocity, const T* move,
                               std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) {
    params[i] += move[i];
    velocity[i] = or_zero(velocity[i] + move[i]);
  }
}

template <class T>
PAROPT_TARGET void decay_and_add(T* __restrict params, T* __restrict velocity, T momentum,
                                 std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) {
    const T decayed = momentum * velocity[i];
    velocity[i] = zero_unless(key_of(decayed) >= key_of(std::numeric_limits<T>::min()), decayed);
    params[i] += velocity[i];
  }
}
