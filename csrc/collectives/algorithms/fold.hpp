// The arithmetic of all-reduces, which fold vectors into one, and copies between cores.
//
// 16-bit floats are accumulated in float32 and rounded once (to nearest, ties to even) when the
// result is stored. Every element is folded in the order of the inputs, so that a result depends
// neither on the instruction set nor on how a vector is split.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/half.hpp"

namespace paropt {

// sum, mean: integers wrap around; a mean divides by the number of ranks. Sign and payload of a NaN
//   that comes from two NaNs are not specified, but they are the same on all ranks.
// min, max: the received value replaces the own one if it is smaller (larger) or NaN. So a NaN on
//   any rank gives NaN. -0.0 and +0.0 compare equal: the first one stays.
// prod: integers wrap around. Every NaN is the positive quiet one. Complex numbers multiply as
//   (ac - bd) + (ad + bc)i, with each product rounded.
// For booleans, sum and max are bit_or, and prod and min are bit_and.
enum class Op { sum, mean, min, max, prod, bit_and, bit_or, bit_xor };
constexpr const char* kOps[] = {"sum", "mean", "min", "max", "prod", "and", "or", "xor"};

constexpr bool is_sum(Op op) { return op == Op::sum || op == Op::mean; }
constexpr bool is_extremum(Op op) { return op == Op::min || op == Op::max; }
constexpr bool is_bitwise(Op op) {
  return op == Op::bit_and || op == Op::bit_or || op == Op::bit_xor;
}

enum class Dtype {
  float32,
  float64,
  float16,
  bfloat16,
  int8,
  int16,
  int32,
  int64,
  uint8,
  uint16,
  uint32,
  uint64,
  boolean,
  complex64,
  complex128
};

struct DtypeInfo {
  const char* name;
  char kind;  // NumPy's letter
  std::size_t bytes;
};

// In the order of Dtype.
constexpr DtypeInfo kDtypes[] = {
    {"float32", 'f', 4}, {"float64", 'f', 8},   {"float16", 'f', 2},    {"bfloat16", 'f', 2},
    {"int8", 'i', 1},    {"int16", 'i', 2},     {"int32", 'i', 4},      {"int64", 'i', 8},
    {"uint8", 'u', 1},   {"uint16", 'u', 2},    {"uint32", 'u', 4},     {"uint64", 'u', 8},
    {"bool", 'b', 1},    {"complex64", 'c', 8}, {"complex128", 'c', 16}};

constexpr char kind_of(Dtype dtype) { return kDtypes[static_cast<int>(dtype)].kind; }
constexpr std::size_t item_bytes(Dtype dtype) { return kDtypes[static_cast<int>(dtype)].bytes; }
constexpr bool is_narrow(Dtype dtype) {
  return dtype == Dtype::float16 || dtype == Dtype::bfloat16;
}
constexpr bool is_wide_float(Dtype dtype) {
  return dtype == Dtype::float32 || dtype == Dtype::float64;
}

// Whether a Fold takes this pair. Complex numbers are added as twice as many reals.
constexpr bool can_fold(Dtype dtype, Op op) {
  if (kind_of(dtype) == 'c') return op == Op::prod;
  return kind_of(dtype) == 'f' ? !is_bitwise(op) : op != Op::mean;
}

// The arithmetic of one reduction.
struct Fold {
  Dtype dtype;
  Op op;
  int divisor;  // of the result; 1 except for a mean

  std::size_t item() const { return item_bytes(dtype); }
  bool is_narrow() const { return paropt::is_narrow(dtype); }
  // Whether two inputs may swap places. The minimum of -0.0 and +0.0 depends on their order.
  bool commutes() const { return !is_extremum(op) || kind_of(dtype) != 'f'; }
  // The same for sums to which more will be added.
  Fold partial() const { return {dtype, op, 1}; }

  // Fold the vectors in[0..inputs) in this order, divide, and store the result to every
  // out[0..outputs). An output may be one of the inputs; otherwise no overlap.
  void operator()(const void* const* in, int inputs, void* const* out, int outputs,
                  std::size_t bytes) const;

  void operator()(const void* first, const void* second, void* out, std::size_t bytes) const {
    const void* const in[] = {first, second};
    (*this)(in, 2, &out, 1, bytes);
  }

  // For n 16-bit floats: convert them to float32, fold them into float32, and divide and round.
  void widen(float* wide, const void* in, std::size_t n) const;
  void into_wide(float* wide, const void* in, std::size_t n) const;
  void narrow(void* out, const float* wide, std::size_t n) const;
};

// out[i] = a * x[i] + b * y[i], with rounded products; T is float or double. `out` may be x.
template <class T>
void weighted_sum(T* out, T a, const T* x, T b, const T* y, std::size_t n);

// memcpy that asks for the lines of both sides well ahead, since another core may have them.
void copy_between(void* out, const void* in, std::size_t bytes);

// The same into memory that other cores will read. If they share no cache with this one, taking the
// lines back from them costs three times as long as a detour through the main memory. A virtual
// machine does not tell, and moves its cores. So both ways are timed, and the faster is taken.
void copy_offered(void* out, const void* in, std::size_t bytes);

// memcpy within this rank's memory; nothing if both places are the same.
void copy_own(void* out, const void* in, std::size_t bytes);

}  // namespace paropt
