// A step of Adam or AdamW in one pass over the vectors, bitwise identical to train/optimizers.py.
#pragma once

#include <cstddef>

namespace paropt {

struct AdamStep {
  double rate, beta1, beta2;
  double correction1, correction2;  // of the bias: 1 - beta1^t, and the root of 1 - beta2^t
  double eps, decay;
  bool decoupled;  // AdamW: the decay passes by the moments
};

// T is float or double. The four vectors do not overlap.
template <class T>
void adam_step(T* params, const T* gradient, T* first, T* second, std::size_t n,
               const AdamStep& step);

}  // namespace paropt
