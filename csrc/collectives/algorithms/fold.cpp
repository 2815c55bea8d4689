#include "fold.hpp"

#include <algorithm>
#include <chrono>
#include <cstring>
#include <type_traits>

#include "base/common.hpp"
#include "collectives/transport/counts.hpp"

namespace paropt {
namespace {

constexpr std::size_t kLine = 64;
constexpr std::size_t kAhead = 2048;  // bytes that a copy prefetches

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "collectives/algorithms/fold_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

// The unsigned integer of the same width, whose sums wrap around; other types are unchanged.
template <class T, bool = std::is_integral_v<T>>
struct Wrapping {
  using type = T;
};
template <class T>
struct Wrapping<T, true> {
  using type = std::make_unsigned_t<T>;
};

template <class T>
void reduce(Op op, const void* const* in, int inputs, void* const* out, int outputs, std::size_t n,
            int divisor) {
  using W = typename Wrapping<T>::type;
  using A = typename Accumulator<T>::type;
  using B = typename Accumulator<W>::type;
  // If `divisor` is a power of two, multiplying by its inverse gives the same bits and is faster.
  const bool exact = std::is_floating_point_v<A> && (divisor & (divisor - 1)) == 0;
  const B factor = exact ? B{1} / static_cast<B>(divisor) : B{1};
  const B by = exact ? B{1} : static_cast<B>(divisor);
  if (op == Op::min) {
    PAROPT_DISPATCH(reduce_all<Op::min, A, T>(in, inputs, out, outputs, n, A{1}, A{1}));
  } else if (op == Op::max) {
    PAROPT_DISPATCH(reduce_all<Op::max, A, T>(in, inputs, out, outputs, n, A{1}, A{1}));
  } else {
    PAROPT_DISPATCH(reduce_all<Op::sum, B, W>(in, inputs, out, outputs, n, factor, by));
  }
}

void copy_streaming(void* out, const void* in, std::size_t bytes) {
  counts().touched += 2 * bytes;
  PAROPT_DISPATCH(stream_bytes(static_cast<char*>(out), static_cast<const char*>(in), bytes));
}

// Call f with a null pointer of the 16-bit type.
template <class F>
void with_narrow_type(Dtype dtype, F f) {
  dtype == Dtype::float16 ? f(static_cast<Float16*>(nullptr)) : f(static_cast<BFloat16*>(nullptr));
}

}  // namespace

void Fold::operator()(const void* const* in, int inputs, void* const* out, int outputs,
                      std::size_t bytes) const {
  counts().touched += (inputs + outputs) * bytes;
  with_type(dtype, [&](auto* type) {
    using T = std::remove_pointer_t<decltype(type)>;
    reduce<T>(op, in, inputs, out, outputs, bytes / sizeof(T), divisor);
  });
}

void Fold::widen(float* wide, const void* in, std::size_t n) const {
  counts().touched += 6 * n;
  with_narrow_type(dtype, [&](auto* type) {
    using T = std::remove_pointer_t<decltype(type)>;
    PAROPT_DISPATCH(convert_all(wide, static_cast<const T*>(in), n, 1));
  });
}

void Fold::into_wide(float* wide, const void* in, std::size_t n) const {
  counts().touched += 10 * n;
  with_narrow_type(dtype, [&](auto* type) {
    const auto* from = static_cast<const std::remove_pointer_t<decltype(type)>*>(in);
    if (op == Op::min) return PAROPT_DISPATCH(fold_all<Op::min>(wide, from, n));
    if (op == Op::max) return PAROPT_DISPATCH(fold_all<Op::max>(wide, from, n));
    PAROPT_DISPATCH(fold_all<Op::sum>(wide, from, n));
  });
}

void Fold::narrow(void* out, const float* wide, std::size_t n) const {
  counts().touched += 6 * n;
  with_narrow_type(dtype, [&](auto* type) {
    PAROPT_DISPATCH(convert_all(static_cast<decltype(type)>(out), wide, n, divisor));
  });
}

template <class T>
void weighted_sum(T* out, T a, const T* x, T b, const T* y, std::size_t n) {
  counts().touched += 3 * n * sizeof(T);
  PAROPT_DISPATCH(weigh_all(out, a, x, b, y, n));
}

template void weighted_sum(float*, float, const float*, float, const float*, std::size_t);
template void weighted_sum(double*, double, const double*, double, const double*, std::size_t);

void copy_between(void* out, const void* in, std::size_t bytes) {
  counts().touched += 2 * bytes;
  PAROPT_DISPATCH(copy_bytes(static_cast<char*>(out), static_cast<const char*>(in), bytes));
}

void copy_offered(void* out, const void* in, std::size_t bytes) {
  constexpr std::size_t kMinTimed = 4096, kTrialEvery = 64;
  constexpr double kDetour = 1.5;  // the readers pay for it too
  if (bytes < kMinTimed) return copy_between(out, in, bytes);
  thread_local struct {
    double per_byte[2] = {};  // seconds, through the caches and past them
    std::size_t calls = 0;
  } by_size[3];
  auto& [per_byte, calls] = by_size[(bytes >= 4 * kMinTimed) + (bytes >= 16 * kMinTimed)];
  const bool streams = (per_byte[0] > kDetour * per_byte[1]) != (++calls % kTrialEvery == 0);
  const auto start = std::chrono::steady_clock::now();
  (streams ? copy_streaming : copy_between)(out, in, bytes);
  const std::chrono::duration<double> taken = std::chrono::steady_clock::now() - start;
  // An estimate rises slowly, since any copy may be interrupted.
  double& known = per_byte[streams];
  known = known > 0 ? std::min(taken.count() / bytes, 1.25 * known) : taken.count() / bytes;
}

void copy_own(void* out, const void* in, std::size_t bytes) {
  constexpr std::size_t kBeyondCaches = 4 << 20;
  if (out == in || bytes == 0) return;
  if (bytes >= kBeyondCaches) return copy_streaming(out, in, bytes);
  // On AMD's processors memcpy is ten times slower if `out` is just after `in`, modulo pages.
  const auto distance =
      reinterpret_cast<std::uintptr_t>(out) - reinterpret_cast<std::uintptr_t>(in);
  if ((distance - 1) % 4096 < kLine) return copy_between(out, in, bytes);
  counts().touched += 2 * bytes;
  std::memcpy(out, in, bytes);
}

}  // namespace paropt
