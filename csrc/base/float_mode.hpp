// The floating-point mode of a thread: how it rounds, and whether it flushes subnormal numbers.
//
// <cfenv> has no name for flushing, and its whole environment takes longer to set than a short
// collective takes to run.
#pragma once

#include <cfenv>
#include <cstdint>

#include "common.hpp"

namespace paropt {

using FloatMode = std::uint64_t;

#if PAROPT_X86
inline FloatMode float_mode() { return _mm_getcsr(); }
inline void set_float_mode(FloatMode mode) {
  if ((float_mode() ^ mode) & ~_MM_EXCEPT_MASK) _mm_setcsr(static_cast<unsigned>(mode));
}
#elif defined(__aarch64__)
inline FloatMode float_mode() {
  FloatMode mode;
  asm volatile("mrs %0, fpcr" : "=r"(mode));
  return mode;
}
inline void set_float_mode(FloatMode mode) {
  if (float_mode() != mode) asm volatile("msr fpcr, %0" : : "r"(mode) : "memory");
}
#else
inline FloatMode float_mode() { return std::fegetround(); }
inline void set_float_mode(FloatMode mode) { std::fesetround(static_cast<int>(mode)); }
#endif

}  // namespace paropt
