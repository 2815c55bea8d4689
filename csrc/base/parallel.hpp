// Independent tasks on OpenMP threads, with results that do not depend on the threads.
#pragma once

#include <algorithm>
#include <cstddef>
#include <exception>

#include "common.hpp"

#if !PAROPT_X86
#include <cfenv>
#endif

namespace paropt {

// While it exists, this thread computes by IEEE 754. A library may have made it flush subnormal
// numbers to zero, and not the other threads or ranks.
class StandardArithmetic {
 public:
  StandardArithmetic(const StandardArithmetic&) = delete;
#if PAROPT_X86
  StandardArithmetic() : saved_(_mm_getcsr()) { _mm_setcsr(_MM_MASK_MASK); }
  ~StandardArithmetic() { _mm_setcsr(saved_); }

 private:
  unsigned saved_;
#else
  StandardArithmetic() { std::fegetenv(&saved_), std::fesetenv(FE_DFL_ENV); }
  ~StandardArithmetic() { std::fesetenv(&saved_); }

 private:
  std::fenv_t saved_;
#endif
};

// Call task(0) to task(count - 1), which together take as long as a simple loop over `work`
// entries. Inside another parallel loop they stay on its thread. A task may throw.
template <class Task>
void parallel_for(std::size_t count, std::size_t work, const Task& task) {
  const auto threads = in_parallel() ? 1 : std::min<std::size_t>(count, threads_for_entries(work));
  if (threads <= 1) {
    const StandardArithmetic standard;
    for (std::size_t i = 0; i < count; ++i) task(i);
    return;
  }
  std::exception_ptr error;
#pragma omp parallel for num_threads(threads) schedule(dynamic)
  for (std::size_t i = 0; i < count; ++i) {
    try {
      const StandardArithmetic standard;
      task(i);
    } catch (...) {
#pragma omp critical
      error = std::current_exception();
    }
  }
  if (error) std::rethrow_exception(error);
}

}  // namespace paropt
