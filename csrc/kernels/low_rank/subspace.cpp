#include "subspace.hpp"

#include <algorithm>
#include <cmath>

#include "base/parallel.hpp"
#include "base/scratch.hpp"

#define PAROPT_LOOPS "kernels/low_rank/subspace_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::subspace {
namespace {

void multiply_segment(View a, View b, float* out, std::size_t stride, Mode mode, Prefetch& ahead) {
  const auto strips = mode == Mode::assign   ? PAROPT_DISPATCH(multiply_strips<Mode::assign>)
                      : mode == Mode::resume ? PAROPT_DISPATCH(multiply_strips<Mode::resume>)
                      : mode == Mode::add    ? PAROPT_DISPATCH(multiply_strips<Mode::add>)
                                             : PAROPT_DISPATCH(multiply_strips<Mode::subtract>);
  strips(a, b, 0, out, stride, ahead);
}

// Tasks are tiles of the output, since either of its sides may be short.
void multiply_in_tiles(View a, View b, float* out) {
  constexpr std::size_t kRows = 32, kColumns = 512;
  const std::size_t across = ceil_div(b.columns, kColumns);
  const std::size_t work = a.rows * a.columns * b.columns / 2;
  parallel_for(ceil_div(a.rows, kRows) * across, work, [&](std::size_t tile) {
    const std::size_t i = tile / across * kRows, j = tile % across * kColumns;
    multiply(a.row_range(i, std::min(kRows, a.rows - i)),
             b.column_range(j, std::min(kColumns, b.columns - j)), out + i * b.columns + j,
             b.columns, Mode::assign);
  });
}

}  // namespace

void multiply(View a, View b, float* out, std::size_t stride, Mode mode, Prefetch ahead) {
  for (std::size_t k = 0; k == 0 || k < a.columns; k += kSegment) {
    const std::size_t terms = std::min(kSegment, a.columns - k);
    multiply_segment(a.column_range(k, terms), b.row_range(k, terms), out, stride,
                     k == 0 ? mode : Mode::add, ahead);
  }
}

void product(View a, View b, float* out) {
  if (b.column_stride == 1) return multiply_in_tiles(a, b, out);
  // Only the smaller factor is transposed; (b' a')' has the same terms in the same order.
  const bool swaps = a.rows < b.columns;
  const View first = swaps ? b.transposed() : a, second = swaps ? a.transposed() : b;
  const std::size_t width = padded(second.columns);
  const Scratch<float> packed(second.rows * width), wide(first.rows * width);
  copy_padded(second, packed);
  multiply_in_tiles(first, dense(packed, second.rows, width), wide);
  const View result = {wide, first.rows, second.columns, width};
  copy(swaps ? result.transposed() : result, out, b.columns);
}

void copy(View from, float* to, std::size_t stride) {
  if (from.column_stride == 1) {
    for (std::size_t i = 0; i < from.rows; ++i) {
      std::copy_n(from.at(i, 0), from.columns, to + i * stride);
    }
    return;
  }
  std::size_t rows = 0, columns = 0;  // that vectors have copied
#if PAROPT_X86
  if (from.row_stride == 1) rows = from.rows / 4 * 4, columns = from.columns / 4 * 4;
  for (std::size_t i = 0; i < rows; i += 4) {
    for (std::size_t j = 0; j < columns; j += 4) {
      __m128 four[4];
      for (std::size_t k = 0; k < 4; ++k) four[k] = _mm_loadu_ps(from.at(i, j + k));
      _MM_TRANSPOSE4_PS(four[0], four[1], four[2], four[3]);
      for (std::size_t k = 0; k < 4; ++k) _mm_storeu_ps(to + (i + k) * stride + j, four[k]);
    }
  }
#endif
  for (std::size_t i = columns < from.columns ? 0 : rows; i < from.rows; ++i) {
    for (std::size_t j = i < rows ? columns : 0; j < from.columns; ++j)
      to[i * stride + j] = *from.at(i, j);
  }
}

void copy_padded(View from, float* to) {
  const std::size_t width = padded(from.columns);
  if (width > from.columns) std::fill_n(to, from.rows * width, 0.0f);
  copy(from, to, width);
}

float total(const float* x, std::size_t n) { return PAROPT_DISPATCH(sum_in_lanes<false>(x, x, n)); }

// In float64, in which no square of a float32 overflows or vanishes.
void orthonormalize(const float* rows, std::size_t rank, std::size_t n, float* basis,
                    float* norms) {
  const StandardArithmetic standard;
  const Scratch<double> normals(rank * n), weights(rank), direction(n);
  const auto reflect = [&](double* x, std::size_t k) {
    PAROPT_DISPATCH(reflect(x, normals + k * n, weights[k], n));
  };
  for (std::size_t k = 0; k < rank; ++k) {
    double* const x = normals + k * n;
    std::copy_n(rows + k * n, n, x);
    for (std::size_t before = 0; before < k; ++before) reflect(x, before);
    std::fill_n(x, k, 0.0);
    const double norm = std::sqrt(PAROPT_DISPATCH(sum_in_lanes<true>(x, x, n)));
    const double sign = x[k] < 0 ? -1 : 1;
    x[k] += sign * norm;
    weights[k] = norm > 0 ? 1 / (norm * std::fabs(x[k])) : 0;
    norms[k] = static_cast<float>(norm);
    std::fill_n(direction.data(), n, 0.0);
    direction[k] = -sign;
    for (std::size_t before = k + 1; before-- > 0;) reflect(direction, before);
    std::copy_n(direction.data(), n, basis + k * n);
  }
}

}  // namespace paropt::subspace
