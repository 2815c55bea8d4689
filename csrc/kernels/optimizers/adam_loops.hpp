// The loop of adam.cpp; see foreach_isa.hpp.

template <class T, bool kDecayBefore, bool kDecayAfter>
PAROPT_TARGET void adam_range(T* __restrict params, const T* __restrict gradient,
                              T* __restrict first, T* __restrict second, std::size_t n,
                              const AdamStep step) {
  for (std::size_t i = 0; i < n; ++i) {
    T g = gradient[i];
    if (kDecayBefore) g += T(step.decay) * params[i];
    first[i] = first[i] * T(step.beta1) + g * T(1 - step.beta1);
    second[i] = second[i] * T(step.beta2) + g * g * T(1 - step.beta2);
    g = first[i] / (std::sqrt(second[i]) / T(step.correction2) + T(step.eps)) / T(step.correction1);
    if (kDecayAfter) g += T(step.decay) * params[i];
    params[i] -= g * T(step.rate);
  }
}
