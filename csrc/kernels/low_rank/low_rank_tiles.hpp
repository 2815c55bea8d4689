// How low_rank.cpp walks through matrices: in bands, which threads share, and within a band in
// tiles, which stay in the cache.
//
// A sum down a column must add the rows of a band in order. So where the bands are too few for the
// threads, one pass becomes two: over slices of a few rows, and then, for those sums, over strips
// of each band's columns.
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

using Columns = Rows;

inline View basis_of(const Side& side) { return dense(side.basis, side.rank, side.n); }
inline std::size_t bands_of(const Matrix& matrix) { return ceil_div(matrix.rows.n, kBand); }
inline std::size_t tile_rows(const Matrix& matrix) { return matrix.columns.n > 1024 ? 16 : 32; }

// An odd number of cache lines, so that a column spreads over all sets of the cache.
inline std::size_t stride_for(std::size_t n) { return (ceil_div(n, 16) | 1) * 16; }
inline std::size_t stride_for(const Side& side) { return stride_for(side.n); }

inline std::size_t work_of(const Matrix& matrix) { return kWorkPerEntry * matrix.entries(); }

// Threads take whole matrices, and those that find none help with the loops of the others.
template <class Visit>
void all_matrices(const Chunk& chunk, const Visit& visit) {
  parallel_for(chunk.matrices.size(), kWorkPerEntry * chunk.lengths[kResidual], visit);
}

// The rows of a task. A second pass does not pay for two threads, nor if the chunk has several
// bands of this size for each thread.
inline std::size_t slice_rows(const Matrix& matrix) {
  constexpr std::size_t kMinRows = 8;  // that a product keeps in registers
  const std::size_t threads = threads_for_nested(work_of(matrix));
  if (threads <= 2 || matrix.chunk_entries >= 4 * threads * kBand * matrix.columns.n) return kBand;
  return std::clamp(matrix.rows.n / threads / kMinRows * kMinRows, kMinRows, kBand);
}

inline bool splits_bands(const Matrix& matrix) { return slice_rows(matrix) < kBand; }

// Call visit(rows) for slices, which are the bands unless those are split.
template <class Visit>
void all_slices(const Matrix& matrix, const Visit& visit) {
  const std::size_t m = matrix.rows.n, rows = slice_rows(matrix);
  parallel_for(ceil_div(m, rows), work_of(matrix), [&](std::size_t slice) {
    visit(Rows{slice * rows, std::min(m, (slice + 1) * rows)});
  });
}

// Call visit(band, columns) for about two strips per thread.
template <class Visit>
void all_strips(const Matrix& matrix, const Visit& visit) {
  constexpr std::size_t kMinColumns = 32;  // that a product keeps in registers
  const std::size_t m = matrix.rows.n, n = matrix.columns.n, bands = bands_of(matrix);
  const std::size_t wanted = ceil_div(2 * threads_for_nested(work_of(matrix)), bands);
  const std::size_t width = ceil_div(n, wanted * kMinColumns) * kMinColumns;
  parallel_for(bands * ceil_div(n, width), work_of(matrix), [&](std::size_t strip) {
    const std::size_t i = strip % bands * kBand, j = strip / bands * width;
    visit(Rows{i, std::min(m, i + kBand)}, Columns{j, std::min(n, j + width)});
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

  void add_up(float* out) const {
    const std::size_t work = 8 * bands_ * n_;
    const std::size_t length =
        std::clamp<std::size_t>(n_ / threads_for_nested(work) / 64 * 64, 64, 2048);
    parallel_for(ceil_div(n_, length), work, [&](std::size_t run) {
      const std::size_t first = run * length, n = std::min(length, n_ - first);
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

// Write right X' and then left X. load(i, row) writes row i of X, from an array of the matrix's
// shape and from another unless that is null. reload(i, columns, part) writes a part of it again.
template <class T, class Load, class Reload>
void project_both(const Matrix& matrix, View left, View right, float* out, const T* source,
                  const float* other, const Load& load, const Reload& reload) {
  const std::size_t m = matrix.rows.n, n = matrix.columns.n, width = subspace::padded(right.rows);
  const Scratch<float> packed(n * width);
  const BandSums of_left(matrix, left.rows * n);
  const auto add_left = [&](Rows rows, std::size_t column, View x, Prefetch ahead) {
    multiply(left.column_range(rows.first, x.rows), x, of_left.of(rows) + column, n,
             rows.first % kBand == 0 ? Mode::assign : Mode::resume, ahead);
  };
  const bool splits = splits_bands(matrix);
  copy_padded(right.transposed(), packed);
  all_slices(matrix, [&](Rows slice) {
    const std::size_t stride = stride_for(n);
    const Scratch<float> buffer(tile_rows(matrix) * stride), of_right(tile_rows(matrix) * width);
    all_tiles(matrix, slice, [&](Rows rows) {
      for (std::size_t i = 0; i < rows.count(); ++i) load(rows.first + i, buffer + i * stride);
      const View x = {buffer, rows.count(), n, stride};
      multiply(x, dense(packed, n, width), of_right, width, Mode::assign,
               next_tile(matrix, rows, source));
      if (!splits) add_left(rows, 0, x, next_tile(matrix, rows, other));
      copy(View{of_right, x.rows, right.rows, width}.transposed(), out + rows.first, m);
    });
  });
  if (splits) {
    all_strips(matrix, [&](Rows band, Columns strip) {
      const std::size_t stride = stride_for(strip.count());
      const Scratch<float> buffer(tile_rows(matrix) * stride);
      all_tiles(matrix, band, [&](Rows rows) {
        for (std::size_t i = 0; i < rows.count(); ++i)
          reload(rows.first + i, strip, buffer + i * stride);
        add_left(rows, strip.first, {buffer, rows.count(), strip.count(), stride}, {});
      });
    });
  }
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
