// Matrices that are measured and scaled by row and column: the passes of
// paropt_hpc/kernels/scaling.py.
//
// T is float, Float16 or BFloat16. No two arrays overlap, and no result depends on the number of
// threads or on the instruction set.
#pragma once

#include <cstddef>
#include <vector>

#include "base/common.hpp"

namespace paropt::scaling {

constexpr std::size_t kBand = 128;  // rows that a thread takes at a time
constexpr std::size_t kLanes = 16;  // partial sums of a row
constexpr float kLimit = 0x1p40f;   // of an entry of a residual

// Matrices of one shape, each row after row.
template <class T>
struct Matrices {
  std::vector<T*> entries;
  std::size_t rows, columns;

  std::size_t bands() const { return ceil_div(rows, kBand); }
};

// A factor for each row and for each column, of one matrix after the other.
struct Factors {
  const float *rows, *columns;
};

// Of the magnitudes in each row, and in each column within each band.
struct Sums {
  float *rows, *columns;
};

template <class T>
void magnitudes(const Matrices<const T>& matrices, Sums sums);

// residual = residual * kept + gradient * added, within the limit; NaN becomes 0.
template <class T>
void accumulate(float* residual, Factors kept, const Matrices<const T>& gradients, Factors added);

// gradient = values * factors, and then its magnitudes; float16 saturates.
template <class T>
void scale(const float* values, Factors factors, const Matrices<T>& gradients, Sums sums);

}  // namespace paropt::scaling
