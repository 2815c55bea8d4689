// How low_rank.cpp walks through matrices: in bands, which threads share, and within a band in
// tiles, which stay in the cache.
#pragma once

#include <algorithm>

#include "base/parallel.hpp"
#include "base/scratch.hpp"
#include "low_rank.hpp"
#include "subspace.hpp"

namespace paropt::low_rank {

using subspace::dense;
using subspace::Mode;
using subspace::Prefetch;
using subspace::View;

constexpr std::size_t kBand = subspace::kSegment, kWorkPerEntry = 16;

// An entry of a row is multiplied by the factor of the row, and then by that of its column.
struct Factors {
  float row;
  const float* columns;
};

struct Rows {
  std::size_t first, end;

  std::size_t count() const { return end - first; }
};

inline View basis_of(const Side& side) { return dense(side.basis, side.rank, side.n); }
inline std::size_t bands_of(const Matrix& matrix) { return ceil_div(matrix.rows.n, kBand); }
inline std::size_t tile_rows(const Matrix& matrix) { return matrix.columns.n > 1024 ? 16 : 32; }

// An odd number of cache lines, so that a column spreads over all sets of the cache.
inline std::size_t stride_for(const Side& side) { return (ceil_div(side.n, 16) | 1) * 16; }

// Threads take whole matrices if that loads them evenly, and else share the bands of one at a time.
template <class Visit>
void all_matrices(const Chunk& chunk, const Visit& visit) {
  const std::size_t entries = chunk.lengths[kResidual], work = kWorkPerEntry * entries;
  std::vector<std::size_t> loads(threads_for_entries(work));
  for (const Matrix& one : chunk.matrices)
    *std::min_element(loads.begin(), loads.end()) += one.entries();
  const bool even = 5 * loads.size() * *std::max_element(loads.begin(), loads.end()) <= 6 * entries;
  parallel_for(chunk.matrices.size(), even ? work : 0, visit);
}

template <class Visit>
void all_bands(const Matrix& matrix, const Visit& visit) {
  parallel_for(bands_of(matrix), kWorkPerEntry * matrix.entries(), [&](std::size_t band) {
    visit(Rows{band * kBand, std::min(matrix.rows.n, (band + 1) * kBand)});
  });
}

template <class Visit>
void all_tiles(const Matrix& matrix, Rows band, const Visit& visit) {
  for (std::size_t i = band.first; i < band.end; i += tile_rows(matrix)) {
    visit(Rows{i, std::min(band.end, i + tile_rows(matrix))});
  }
}

// The tile after this one, in an array of the matrix's shape.
template <class T>
Prefetch next_tile(const Matrix& matrix, Rows tile, const T* entries) {
  const std::size_t n = matrix.columns.n;
  if (entries == nullptr) return {};
  return {entries + tile.end * n, std::min(tile.count(), matrix.rows.n - tile.end) * n};
}

// n sums over the rows of a matrix, of which each band computes its own terms.
class BandSums {
 public:
  BandSums(const Matrix& matrix, std::size_t n)
      : bands_(bands_of(matrix)), n_(n), sums_(bands_ * n) {}

  float* of(Rows band) const { return sums_ + band.first / kBand * n_; }
  float* cleared(Rows band) const { return std::fill_n(of(band), n_, 0.0f) - n_; }

  void add_up(float* out) const {
    constexpr std::size_t kRun = 2048;
    parallel_for(ceil_div(n_, kRun), 8 * bands_ * n_, [&](std::size_t run) {
      const std::size_t first = run * kRun, n = std::min(kRun, n_ - first);
      std::copy_n(sums_ + first, n, out + first);
      for (std::size_t band = 1; band < bands_; ++band) {
        const float* const terms = sums_ + band * n_ + first;
        for (std::size_t j = 0; j < n; ++j) out[first + j] += terms[j];
      }
    });
  }

 private:
  std::size_t bands_, n_;
  Scratch<float> sums_;
};

// Write right X' and then left X, in one pass over X. load(i, row) writes row i of X, from an
// array of the matrix's shape and from another unless that is null.
template <class T, class Load>
void project_both(const Matrix& matrix, View left, View right, float* out, const T* source,
                  const float* other, const Load& load) {
  const std::size_t m = matrix.rows.n, n = matrix.columns.n, width = subspace::padded(right.rows);
  const Scratch<float> packed(n * width);
  const BandSums of_left(matrix, left.rows * n);
  copy_padded(right.transposed(), packed);
  all_bands(matrix, [&](Rows band) {
    const std::size_t stride = stride_for(matrix.columns);
    const Scratch<float> buffer(tile_rows(matrix) * stride), of_right(tile_rows(matrix) * width);
    all_tiles(matrix, band, [&](Rows rows) {
      for (std::size_t i = 0; i < rows.count(); ++i) load(rows.first + i, buffer + i * stride);
      const View x = {buffer, rows.count(), n, stride};
      multiply(x, dense(packed, n, width), of_right, width, Mode::assign,
               next_tile(matrix, rows, source));
      multiply(left.column_range(rows.first, x.rows), x, of_left.of(band), n,
               rows.first == band.first ? Mode::assign : Mode::resume,
               next_tile(matrix, rows, other));
      copy(View{of_right, x.rows, right.rows, width}.transposed(), out + rows.first, m);
    });
  });
  of_left.add_up(out + right.rows * m);
}

// The matrix that some coefficients stand for, as the product first' second.
class LowRank {
 public:
  LowRank(const Matrix& matrix, const float* coefficients)
      : rank_(matrix.rows.rank + matrix.columns.rank),
        first_(rank_ * stride_for(matrix.rows)),
        second_(rank_ * stride_for(matrix.columns)),
        first{first_, rank_, matrix.rows.n, stride_for(matrix.rows)},
        second{second_, rank_, matrix.columns.n, stride_for(matrix.columns)} {
    const std::size_t m = matrix.rows.n, n = matrix.columns.n, right = matrix.columns.rank;
    for (std::size_t k = 0; k < right; ++k) {
      std::copy_n(coefficients + k * m, m, first_ + k * first.row_stride);
      std::copy_n(matrix.columns.basis + k * n, n, second_ + k * second.row_stride);
    }
    for (std::size_t k = 0; k < matrix.rows.rank; ++k) {
      std::copy_n(matrix.rows.basis + k * m, m, first_ + (right + k) * first.row_stride);
      std::copy_n(coefficients + right * m + k * n, n, second_ + (right + k) * second.row_stride);
    }
  }

  void expand(Rows rows, float* out, std::size_t stride, Mode mode, Prefetch ahead) const {
    const View factor = first.transposed().row_range(rows.first, rows.count());
    multiply(factor, second, out, stride, mode, ahead);
  }

  // As the function of this name, without forming the matrix.
  void project_both(View left, View right, float* out) const {
    const Scratch<float> inner(std::max(left.rows, right.rows) * rank_);
    product(right, second.transposed(), inner);
    product(dense(inner, right.rows, rank_), first, out);
    product(left, first.transposed(), inner);
    product(dense(inner, left.rows, rank_), second, out + right.rows * first.columns);
  }

 private:
  std::size_t rank_;
  Scratch<float> first_, second_;
  View first, second;
};

}  // namespace paropt::low_rank
