// The linear algebra of subspace iteration, with every sum in a fixed order. Unlike BLAS it gives
// bitwise identical results for any instruction set and number of threads, so ranks can compute
// the state that they share. paropt_hpc/kernels/subspace.py has the reference implementation.
#pragma once

#include <cstddef>

#include "base/common.hpp"
#include "low_rank_format.hpp"

namespace paropt::subspace {

// A matrix with any strides, in entries.
struct View {
  const float* data;
  std::size_t rows, columns, row_stride, column_stride = 1;

  const float* at(std::size_t i, std::size_t j) const {
    return data + i * row_stride + j * column_stride;
  }
  View transposed() const { return {data, columns, rows, column_stride, row_stride}; }
  View row_range(std::size_t first, std::size_t count) const {
    return {at(first, 0), count, columns, row_stride, column_stride};
  }
  View column_range(std::size_t first, std::size_t count) const {
    return {at(0, first), rows, count, row_stride, column_stride};
  }
};

inline View dense(const float* data, std::size_t rows, std::size_t columns) {
  return {data, rows, columns, columns};
}

// Rows of a multiple of this length need no scalar code.
inline std::size_t padded(std::size_t columns) { return ceil_div(columns, 8) * 8; }

// What becomes of an entry c of the output. `resume` takes c as the sum of the terms before.
enum class Mode { assign, resume, add, subtract };

// Memory that a product prefetches bit by bit, since it leaves the bus idle itself.
struct Prefetch {
  const char *next = nullptr, *end = nullptr;

  Prefetch() = default;
  template <class T>
  Prefetch(const T* first, std::size_t n)
      : next(reinterpret_cast<const char*>(first)), end(next + n * sizeof(T)) {}
};

// The product a b on this thread; the rows of b are contiguous. Only `assign` allows more than
// kSegment terms.
void multiply(View a, View b, float* out, std::size_t stride, Mode mode, Prefetch ahead = {});

// out = a b, contiguous, for any strides.
void product(View a, View b, float* out);

// Copy a matrix into rows that are `stride` entries apart, or into `padded` rows that end in zeros.
void copy(View from, float* to, std::size_t stride);
void copy_padded(View from, float* to);

float total(const float* x, std::size_t n);

// Write an orthonormal basis of `rank` <= n rows of n entries, by Householder reflections, which
// also bear dependent rows. `norms` gets the distance of each row from the span of those before.
void orthonormalize(const float* rows, std::size_t rank, std::size_t n, float* basis, float* norms);

}  // namespace paropt::subspace
