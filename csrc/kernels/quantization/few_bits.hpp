// Gradients in 2, 3, 4 or 8 bits: the three passes of paropt_hpc/kernels/few_bits.py.
//
// A row of 256 entries stays in the cache while all its work is done. T is float, double, Float16
// or BFloat16, and the arithmetic is that of float. Residual and square hold bfloat16 numbers for
// whole rows; a null residual means no error feedback. No two arrays overlap, and no result depends
// on the number of threads. Other bits throw std::invalid_argument.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <stdexcept>
#include <type_traits>
#include <vector>

#include "base/common.hpp"
#include "base/pieces.hpp"
#include "few_bits_format.hpp"

namespace paropt::few_bits {

// The records of one row in all messages.
struct Records {
  const std::uint8_t* first;
  std::size_t count, stride;
};

// Call f with the bits as an integral_constant.
template <class F>
auto with_bits(int bits, F f) {
  if (bits == 2) return f(std::integral_constant<int, 2>{});
  if (bits == 3) return f(std::integral_constant<int, 3>{});
  if (bits == 4) return f(std::integral_constant<int, 4>{});
  if (bits == 8) return f(std::integral_constant<int, 8>{});
  throw std::invalid_argument("bits must be 2, 3, 4 or 8");
}

inline std::size_t record_bytes(int bits) {
  return with_bits(bits, [](auto constant) { return Layout<constant()>::kBytes; });
}

template <class T>
void encode(Segmented<const T> gradient, std::size_t n, std::uint16_t* residual,
            const std::uint16_t* square, int bits, std::uint8_t* out);

// If the call has only a part of each message, `stride` has the rows of a whole one.
void combine(Messages messages, std::uint16_t* residual, const std::uint16_t* square,
             std::size_t rows, int bits, std::uint8_t* out, std::size_t stride = 0);

// Returns the largest key of the entries at multiples of 64. A block turns NaN as a whole, so this
// spares a pass that looks for one.
template <class T>
KeyOf<T> decode(Messages messages, std::uint16_t* square, int bits, Update update,
                Segmented<T> gradient, std::size_t n, std::size_t stride = 0);

// The magnitude of a float or a double with this key; infinity for a NaN.
template <class T>
T magnitude_of(KeyOf<T> key) {
  key = std::min(key, FloatBits<T>::kInfinity);
  T magnitude;
  std::memcpy(&magnitude, &key, sizeof magnitude);
  return magnitude;
}

}  // namespace paropt::few_bits
