#include "fold.hpp"

#include <algorithm>
#include <chrono>
#include <cstring>
#include <limits>
#include <type_traits>
#include <utility>

#include "base/common.hpp"
#include "collectives/transport/counts.hpp"

namespace paropt {
namespace {

constexpr std::size_t kLine = 64;
constexpr std::size_t kAhead = 2048;  // bytes that a copy prefetches

// A real or an imaginary part, in an array where they alternate.
template <class Real>
struct ComplexPart {
  Real value;
};

// The type in which values of T are accumulated.
template <class T>
struct Accumulator {
  using type = T;
};
template <>
struct Accumulator<Float16> {
  using type = float;
};
template <>
struct Accumulator<BFloat16> {
  using type = float;
};
template <class Real>
struct Accumulator<ComplexPart<Real>> {
  using type = Real;
};

template <class T>
constexpr bool kIsComplex = std::is_same_v<T, ComplexPart<typename Accumulator<T>::type>>;

// What lets one loop serve several reductions; every further loop lengthens the build.
template <class A>
struct Adjustment {
  A factor = 1, divisor = 1;  // of a sum of floats; at least one of them is 1
  A flipped = 0;              // bits that are inverted while an unsigned maximum is taken
};

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "collectives/algorithms/fold_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

struct Operands {
  const void* const* in;
  int inputs;
  void* const* out;
  int outputs;
  std::size_t bytes;
};

template <Op kOp, class T, class A = typename Accumulator<T>::type>
void reduce(const Operands& of, Adjustment<A> adjustment = {}) {
  const std::size_t n = of.bytes / sizeof(T);
  PAROPT_DISPATCH_BY_LENGTH(
      n, reduce_all<kOp, A, T>(of.in, of.inputs, of.out, of.outputs, n, adjustment));
}

template <class T>
void reduce_floats(const Fold& fold, const Operands& operands) {
  if (fold.op == Op::min) return reduce<Op::min, T>(operands);
  if (fold.op == Op::max) return reduce<Op::max, T>(operands);
  if (fold.op == Op::prod) return reduce<Op::prod, T>(operands);
  // If `divisor` is a power of two, multiplying by its inverse gives the same bits and is faster.
  const bool exact = (fold.divisor & (fold.divisor - 1)) == 0;
  const auto divisor = static_cast<typename Accumulator<T>::type>(fold.divisor);
  reduce<Op::sum, T>(operands, {exact ? 1 / divisor : 1, exact ? 1 : divisor});
}

// Also for the unsigned type of the same width.
template <class Signed>
void reduce_integers(const Fold& fold, const Operands& operands) {
  using Wrapping = std::make_unsigned_t<Signed>;
  if (fold.op == Op::sum) return reduce<Op::sum, Wrapping>(operands);
  if (fold.op == Op::prod) return reduce<Op::prod, Wrapping>(operands);
  const bool is_signed = kind_of(fold.dtype) == 'i';
  if constexpr (sizeof(Signed) >= 4) {  // common enough for loops of their own
    if (is_signed && fold.op == Op::min) return reduce<Op::min, Signed>(operands);
    if (is_signed) return reduce<Op::max, Signed>(operands);
  }
  // Inverting the top bit orders signed numbers as unsigned ones; inverting all reverses the order.
  const Wrapping top = is_signed ? std::numeric_limits<Signed>::min() : 0;
  Adjustment<Wrapping> adjustment;
  adjustment.flipped = fold.op == Op::min ? ~top : top;
  reduce<Op::max, Wrapping>(operands, adjustment);
}

// Bitwise operations on any integers, and all operations on booleans.
void reduce_bits(Op op, const Operands& operands) {
  if (op == Op::bit_xor) return reduce<Op::bit_xor, std::uint8_t>(operands);
  const bool all = op == Op::bit_and || op == Op::prod || op == Op::min;
  all ? reduce<Op::bit_and, std::uint8_t>(operands) : reduce<Op::bit_or, std::uint8_t>(operands);
}

void copy_streaming(void* out, const void* in, std::size_t bytes) {
  counts().touched += 2 * bytes;
  PAROPT_DISPATCH_AVX2(stream_bytes(static_cast<char*>(out), static_cast<const char*>(in), bytes));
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
  const Operands operands{in, inputs, out, outputs, bytes};
  if (dtype == Dtype::float32) return reduce_floats<float>(*this, operands);
  if (dtype == Dtype::float64) return reduce_floats<double>(*this, operands);
  if (dtype == Dtype::float16) return reduce_floats<Float16>(*this, operands);
  if (dtype == Dtype::bfloat16) return reduce_floats<BFloat16>(*this, operands);
  if (dtype == Dtype::complex64) return reduce<Op::prod, ComplexPart<float>>(operands);
  if (dtype == Dtype::complex128) return reduce<Op::prod, ComplexPart<double>>(operands);
  if (dtype == Dtype::boolean || is_bitwise(op)) return reduce_bits(op, operands);
  if (item() == 1) return reduce_integers<std::int8_t>(*this, operands);
  if (item() == 2) return reduce_integers<std::int16_t>(*this, operands);
  if (item() == 4) return reduce_integers<std::int32_t>(*this, operands);
  reduce_integers<std::int64_t>(*this, operands);
}

void Fold::widen(float* wide, const void* in, std::size_t n) const {
  counts().touched += 6 * n;
  with_narrow_type(dtype, [&](auto* type) {
    using T = std::remove_pointer_t<decltype(type)>;
    PAROPT_DISPATCH_BY_LENGTH(n, convert_all(wide, static_cast<const T*>(in), n, 1));
  });
}

void Fold::into_wide(float* wide, const void* in, std::size_t n) const {
  counts().touched += 10 * n;
  with_narrow_type(dtype, [&](auto* type) {
    const auto* from = static_cast<const std::remove_pointer_t<decltype(type)>*>(in);
    if (op == Op::min) return PAROPT_DISPATCH_BY_LENGTH(n, fold_all<Op::min>(wide, from, n));
    if (op == Op::max) return PAROPT_DISPATCH_BY_LENGTH(n, fold_all<Op::max>(wide, from, n));
    if (op == Op::prod) return PAROPT_DISPATCH_BY_LENGTH(n, fold_all<Op::prod>(wide, from, n));
    PAROPT_DISPATCH_BY_LENGTH(n, fold_all<Op::sum>(wide, from, n));
  });
}

void Fold::narrow(void* out, const float* wide, std::size_t n) const {
  counts().touched += 6 * n;
  with_narrow_type(dtype, [&](auto* type) {
    PAROPT_DISPATCH_BY_LENGTH(n, convert_all(static_cast<decltype(type)>(out), wide, n, divisor));
  });
}

template <class T>
void weighted_sum(T* out, T a, const T* x, T b, const T* y, std::size_t n) {
  counts().touched += 3 * n * sizeof(T);
  PAROPT_DISPATCH_BY_LENGTH(n, weigh_all(out, a, x, b, y, n));
}

template void weighted_sum(float*, float, const float*, float, const float*, std::size_t);
template void weighted_sum(double*, double, const double*, double, const double*, std::size_t);

void copy_between(void* out, const void* in, std::size_t bytes) {
  counts().touched += 2 * bytes;
  PAROPT_DISPATCH_AVX2(copy_bytes(static_cast<char*>(out), static_cast<const char*>(in), bytes));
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
