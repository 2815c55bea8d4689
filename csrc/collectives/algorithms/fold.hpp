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
enum class Op { sum, mean, min, max };

enum class Dtype { float32, float64, float16, bfloat16, int32, int64 };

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

inline std::size_t item_bytes(Dtype dtype) {
  constexpr std::size_t kBytes[] = {4, 8, 2, 2, 4, 8};
  return kBytes[static_cast<int>(dtype)];
}

inline bool is_narrow(Dtype dtype) { return dtype == Dtype::float16 || dtype == Dtype::bfloat16; }

// Call f with a null pointer of the C++ type of `dtype`.
template <class F>
decltype(auto) with_type(Dtype dtype, F f) {
  switch (dtype) {
    case Dtype::float32:
      return f(static_cast<float*>(nullptr));
    case Dtype::float64:
      return f(static_cast<double*>(nullptr));
    case Dtype::float16:
      return f(static_cast<Float16*>(nullptr));
    case Dtype::bfloat16:
      return f(static_cast<BFloat16*>(nullptr));
    case Dtype::int32:
      return f(static_cast<std::int32_t*>(nullptr));
    case Dtype::int64:
      break;
  }
  return f(static_cast<std::int64_t*>(nullptr));
}

// The arithmetic of one reduction.
struct Fold {
  Dtype dtype;
  Op op;
  int divisor;  // of the result; 1 except for a mean

  std::size_t item() const { return item_bytes(dtype); }
  bool is_narrow() const { return paropt::is_narrow(dtype); }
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
