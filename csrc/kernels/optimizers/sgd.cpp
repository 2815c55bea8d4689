#include "sgd.hpp"

#include "base/parallel.hpp"

#define PAROPT_LOOPS "kernels/optimizers/sgd_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {

namespace {

// Entries per thread below which waking a second one costs more than it saves.
constexpr std::size_t kGrain = 3 << 15;

template <class T, bool kDecay>
void step_block(T* params, const T* gradient, T* velocity, std::size_t n, const SgdStep<T>& step) {
  if (velocity == nullptr) {
    PAROPT_DISPATCH_BY_LENGTH(n, descend<T, kDecay>(params, gradient, n, step));
  } else if (step.nesterov) {
    PAROPT_DISPATCH_BY_LENGTH(
        n, descend_with_momentum<T, kDecay, true>(params, gradient, velocity, n, step));
  } else {
    PAROPT_DISPATCH_BY_LENGTH(
        n, descend_with_momentum<T, kDecay, false>(params, gradient, velocity, n, step));
  }
}

}  // namespace

template <class T>
void sgd_step(T* params, const T* gradient, T* velocity, std::size_t n, const SgdStep<T>& step) {
  // Without decay nothing is added: 0 * params is NaN for a parameter that is not finite.
  const auto run = step.decay != 0 ? step_block<T, true> : step_block<T, false>;
  parallel_shares(n, 64, threads_for(n, kGrain), [&](std::size_t first, std::size_t end) {
    T* const v = velocity == nullptr ? nullptr : velocity + first;
    run(params + first, gradient + first, v, end - first, step);
  });
}

template void sgd_step(float*, const float*, float*, std::size_t, const SgdStep<float>&);
template void sgd_step(double*, const double*, double*, std::size_t, const SgdStep<double>&);

}  // namespace paropt
