// The loops of gossip.cpp; see foreach_isa.hpp.

template <class T>
PAROPT_TARGET void narrow_difference(const T* a, const T* b, std::size_t n, float* __restrict out) {
  for (std::size_t i = 0; i < n; ++i) out[i] = static_cast<float>(a[i] - b[i]);
}

template <class T>
PAROPT_TARGET void add_finite(T* __restrict copy, const float* change, std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) {
    const std::uint32_t keep = key_of(change[i]) < FloatBits<float>::kInfinity ? ~0u : 0u;
    copy[i] += float_of(bits_of(change[i]) & keep);
  }
}

template <class T>
PAROPT_TARGET void add_difference(T* __restrict out, T weight, const T* a, const T* b,
                                  std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) out[i] += weight * (a[i] - b[i]);
}
