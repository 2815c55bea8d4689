// The loops of gossip.cpp; see foreach_isa.hpp.

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T or_zero(T x) {
  KeyOf<T> bits;  // a choice between floats would not vectorize
  std::memcpy(&bits, &x, sizeof x);
  bits &= -static_cast<KeyOf<T>>(key_of(x) < FloatBits<T>::kInfinity);
  std::memcpy(&x, &bits, sizeof x);
  return x;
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
