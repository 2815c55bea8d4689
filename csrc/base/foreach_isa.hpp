// Compiles the file named by PAROPT_LOOPS once per instruction set, into the namespaces
// paropt::baseline, paropt::avx2 and paropt::avx512. It has no include guard, since a source file
// may include it several times.
//
// In that file every function starts with PAROPT_TARGET; without it a function is compiled for the
// baseline. PAROPT_LEVEL is 0, 1 or 2. The file includes nothing: its headers are included before
// this one. Helpers are PAROPT_TARGET PAROPT_ALWAYS_INLINE, since a call costs more than most of
// them. No function opens an OpenMP region, because the compiler would move its body into a
// function without the target; the callers open it.
//
// At level 2, a function that starts with PAROPT_TARGET_ICE_LAKE may also use VBMI2 and VPCLMULQDQ.
// Its caller checks has_ice_lake_extensions(). Compilers never inline a function into one with a
// smaller target, so these instructions stay behind that check.

#define PAROPT_LEVEL 0
#define PAROPT_TARGET
namespace paropt::baseline {
#include PAROPT_LOOPS
}  // namespace paropt::baseline
#undef PAROPT_LEVEL
#undef PAROPT_TARGET

#if PAROPT_X86

#define PAROPT_LEVEL 1
#define PAROPT_TARGET __attribute__((target("avx2,bmi,bmi2,lzcnt,popcnt,f16c,pclmul")))
namespace paropt::avx2 {
#include PAROPT_LOOPS
}  // namespace paropt::avx2
#undef PAROPT_LEVEL
#undef PAROPT_TARGET

#define PAROPT_LEVEL 2
#define PAROPT_X86_64_V4 \
  "avx2,bmi,bmi2,lzcnt,popcnt,f16c,pclmul,avx512f,avx512bw,avx512cd,avx512dq,avx512vl"
#define PAROPT_TARGET __attribute__((target(PAROPT_X86_64_V4)))
#define PAROPT_TARGET_ICE_LAKE __attribute__((target(PAROPT_X86_64_V4 ",avx512vbmi2,vpclmulqdq")))
namespace paropt::avx512 {
#include PAROPT_LOOPS
}  // namespace paropt::avx512
#undef PAROPT_LEVEL
#undef PAROPT_X86_64_V4
#undef PAROPT_TARGET
#undef PAROPT_TARGET_ICE_LAKE

#endif
