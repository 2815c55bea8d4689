// Gradients in 2, 3, 4 or 8 bits: the three passes of paropt_hpc/kernels/few_bits.py.
//
// A row of 256 entries stays in the cache while all its work is done. T is float, Float16 or
// BFloat16. Residual and square hold bfloat16 numbers for whole rows. No two arrays overlap, and no
// result depends on the number of threads. Other bits throw std::invalid_argument.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "few_bits_format.hpp"

namespace paropt::few_bits {

// A gradient may lie in several arrays, which count as one vector.
template <class T>
struct Piece {
  T* entries;
  std::size_t n;
};

// `count` messages of all rows, at least one, one after the other. Any bytes decode.
struct Messages {
  const std::uint8_t* bytes;
  std::size_t count;
};

template <class T>
void encode(const std::vector<Piece<const T>>& gradient, std::uint16_t* residual,
            const std::uint16_t* square, int bits, std::uint8_t* out);

void combine(Messages messages, std::uint16_t* residual, const std::uint16_t* square,
             std::size_t rows, int bits, std::uint8_t* out);

template <class T>
void decode(Messages messages, std::uint16_t* square, int bits, float rate,
            const std::vector<Piece<T>>& gradient);

}  // namespace paropt::few_bits
