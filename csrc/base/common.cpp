#include "common.hpp"

#include <atomic>
#include <string>

namespace paropt {
namespace {

#if PAROPT_X86
bool has_avx2() {
  return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("bmi") &&
         __builtin_cpu_supports("bmi2") && __builtin_cpu_supports("popcnt") &&
         __builtin_cpu_supports("pclmul");  // F16C comes with AVX2; clang cannot test for it
}

bool has_avx512() {
  return has_avx2() && __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
         __builtin_cpu_supports("avx512cd") && __builtin_cpu_supports("avx512dq") &&
         __builtin_cpu_supports("avx512vl");
}
#else
bool has_avx2() { return false; }
bool has_avx512() { return false; }
#endif

Isa best_isa() {
  if (isa_supported(Isa::avx512)) return Isa::avx512;
  return isa_supported(Isa::avx2) ? Isa::avx2 : Isa::baseline;
}

std::atomic<Isa>& chosen_isa() {
  static std::atomic<Isa> chosen{best_isa()};
  return chosen;
}

}  // namespace

const char* isa_name(Isa isa) {
  constexpr const char* kNames[] = {"baseline", "avx2", "avx512"};
  return kNames[static_cast<int>(isa)];
}

bool isa_supported(Isa isa) {
  static const bool supported[] = {true, has_avx2(), has_avx512()};
  return supported[static_cast<int>(isa)];
}

std::vector<const char*> supported_isas() {
  std::vector<const char*> names;
  for (const Isa isa : kIsas) {
    if (isa_supported(isa)) names.push_back(isa_name(isa));
  }
  return names;
}

Isa isa() { return chosen_isa().load(std::memory_order_relaxed); }

void set_isa(Isa isa) {
  if (!isa_supported(isa)) {
    throw std::invalid_argument(std::string("this processor does not support ") + isa_name(isa));
  }
  chosen_isa().store(isa, std::memory_order_relaxed);
}

}  // namespace paropt
