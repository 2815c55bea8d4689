// Independent tasks on OpenMP threads, with results that do not depend on the threads.
#pragma once

#include <algorithm>
#include <cstddef>

#include "common.hpp"
#include "threads.hpp"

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

// Call task(0) to task(count - 1), which may throw. `threads` is a result of threads_for.
template <class Task>
void parallel_tasks(std::size_t count, std::size_t threads, const Task& task,
                    Schedule schedule = Schedule::dynamic) {
  if (threads == 1 || count <= 1) {
    for (std::size_t i = 0; i < count; ++i) task(i);
    return;
  }
  const auto call = [](const void* closure, std::size_t i) {
    (*static_cast<const Task*>(closure))(i);
  };
  run_on_team(count, schedule, {&task, call});
}

// The same in standard arithmetic, for tasks that together take as long as a simple loop over
// `work` entries. These loops may be nested.
template <class Task>
void parallel_for(std::size_t count, std::size_t work, const Task& task) {
  const StandardArithmetic standard;
  parallel_tasks(count, threads_for_nested(work), task);
}

// Call body(first, end) for each thread's equal share of [0, n), which begins at a multiple of
// `unit`.
template <class Body>
void parallel_shares(std::size_t n, std::size_t unit, std::size_t threads, const Body& body) {
  if (threads == 1) return n > 0 ? body(0, n) : void();
  const std::size_t units = ceil_div(n, unit), shares = std::min(units, threads);
  const auto share = [&](std::size_t i) {
    body(units * i / shares * unit, std::min(n, units * (i + 1) / shares * unit));
  };
  parallel_tasks(shares, threads, share, Schedule::fixed);
}

}  // namespace paropt
