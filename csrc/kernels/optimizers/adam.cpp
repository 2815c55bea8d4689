#include "adam.hpp"

#include <cmath>

#include "base/ranges.hpp"

#define PAROPT_LOOPS "kernels/optimizers/adam_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {

template <class T>
void adam_step(T* params, const T* gradient, T* first, T* second, std::size_t n,
               const AdamStep& step) {
  // Without decay nothing is added: 0 * params is NaN for a parameter that is not finite.
  const auto run = step.decay == 0  ? PAROPT_DISPATCH_AVX2(adam_range<T, false, false>)
                   : step.decoupled ? PAROPT_DISPATCH_AVX2(adam_range<T, false, true>)
                                    : PAROPT_DISPATCH_AVX2(adam_range<T, true, false>);
  parallel_ranges(n, 64, 4 * n, [&](std::size_t at, std::size_t end) {
    run(params + at, gradient + at, first + at, second + at, end - at, step);
  });
}

template void adam_step(float*, const float*, float*, float*, std::size_t, const AdamStep&);
template void adam_step(double*, const double*, double*, double*, std::size_t, const AdamStep&);

}  // namespace paropt
