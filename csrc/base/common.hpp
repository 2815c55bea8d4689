// Shared by the kernels: the instruction sets and how one is chosen, errors, bytes.
//
// Loops that profit from wide vectors are written once, in a file x_loops.hpp, and compiled for
// every instruction set by foreach_isa.hpp. PAROPT_DISPATCH calls the version for the set in use.
// The build does not depend on the processor of the build machine.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <stdexcept>
#include <vector>

#include "scalars.hpp"

#if defined(__x86_64__) && defined(__GNUC__)
#define PAROPT_X86 1
#include <immintrin.h>
#else
#define PAROPT_X86 0
#endif

#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "the native kernels need a little-endian machine; use the NumPy reference implementations"
#endif

namespace paropt {

// avx2 is x86-64-v3 without FMA: a fused multiply-add would round differently from the reference.
// avx512 is x86-64-v4: AVX-512 F, BW, CD, DQ and VL, as in Skylake servers and Zen 4.
enum class Isa { baseline, avx2, avx512 };
constexpr Isa kIsas[] = {Isa::baseline, Isa::avx2, Isa::avx512};

const char* isa_name(Isa isa);
bool isa_supported(Isa isa);
std::vector<const char*> supported_isas();  // their names

// The instruction set that all threads use, by default the best supported one. set_isa is meant for
// tests and for PAROPT_ISA. While kernels run it changes their speed, never their results.
Isa isa();
void set_isa(Isa isa);  // throws std::invalid_argument when this processor does not support it

#if PAROPT_X86
// Whether a loop for avx512 may call functions marked PAROPT_TARGET_ICE_LAKE. Zen 4 qualifies too.
inline bool has_ice_lake_extensions() {
  return __builtin_cpu_supports("avx512vbmi2") && __builtin_cpu_supports("vpclmulqdq");
}

#define PAROPT_DISPATCH(...)                                      \
  (::paropt::isa() == ::paropt::Isa::avx512 ? avx512::__VA_ARGS__ \
   : ::paropt::isa() == ::paropt::Isa::avx2 ? avx2::__VA_ARGS__   \
                                            : baseline::__VA_ARGS__)

// For a loop that is no faster with AVX-512.
#define PAROPT_DISPATCH_AVX2(...) \
  (::paropt::isa() != ::paropt::Isa::baseline ? avx2::__VA_ARGS__ : baseline::__VA_ARGS__)

// For a loop on n entries that gains little. Processors before Ice Lake lower their clock for a
// while after any instruction of 512 bits, which a short call does not repay.
#define PAROPT_DISPATCH_BY_LENGTH(n, ...)                                             \
  ((n) >= 32768 || ::paropt::has_ice_lake_extensions() ? PAROPT_DISPATCH(__VA_ARGS__) \
                                                       : PAROPT_DISPATCH_AVX2(__VA_ARGS__))
#else
#define PAROPT_DISPATCH(...) (baseline::__VA_ARGS__)
#define PAROPT_DISPATCH_AVX2(...) (baseline::__VA_ARGS__)
#define PAROPT_DISPATCH_BY_LENGTH(n, ...) (baseline::__VA_ARGS__)
#endif

// Prefetch the cache line one page ahead, which may lie past the end of the array: the hardware
// prefetcher stops at page boundaries.
PAROPT_ALWAYS_INLINE void fetch_ahead(const void* line) {
  constexpr std::uintptr_t kAhead = 4096;
  __builtin_prefetch(
      reinterpret_cast<const void*>(reinterpret_cast<std::uintptr_t>(line) + kAhead));
}

// Thrown for invalid encoded bytes; Python sees paropt_hpc.errors.MessageError.
struct FormatError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// Length of the longest vector that a message can describe.
constexpr std::uint64_t kMaxEntries = std::uint64_t{1} << 40;

// The lane numbers of a vector of 64 bytes.
struct ByteLanes {
  alignas(64) std::uint8_t at[64];
};

constexpr ByteLanes make_byte_lanes() {
  ByteLanes lanes{};
  for (int i = 0; i < 64; ++i) lanes.at[i] = static_cast<std::uint8_t>(i);
  return lanes;
}

constexpr ByteLanes kByteLanes = make_byte_lanes();

// The positions of the ones in each byte.
struct ByteOnes {
  alignas(16) std::uint16_t at[256][8];
};

constexpr ByteOnes make_byte_ones() {
  ByteOnes ones{};
  for (int byte = 0; byte < 256; ++byte) {
    std::uint16_t* next = ones.at[byte];
    for (int bit = 0; bit < 8; ++bit) {
      if ((byte >> bit & 1) != 0) *next++ = static_cast<std::uint16_t>(bit);
    }
  }
  return ones;
}

constexpr ByteOnes kByteOnes = make_byte_ones();

// Number of bits of x, 0 for 0.
inline unsigned bit_width(std::uint64_t x) { return x == 0 ? 0 : 64 - __builtin_clzll(x); }

}  // namespace paropt
