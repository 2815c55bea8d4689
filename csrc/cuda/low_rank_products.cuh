// The thin matrix products of low_rank.cu, in the order of kernels/low_rank/low_rank_format.hpp.
//
// A block sums one segment of the terms, and a later kernel adds these partial sums in their order.
// cuBLAS would choose the order by the GPU.
#pragma once

#include "cuda/low_rank_tables.cuh"

namespace paropt::cuda::low_rank_kernels {

using SharedRow = float[kTile + 1];  // odd, so that a column spreads over all banks

// `rank` rows of n entries; those from `split` on are in a second array.
struct Thin {
  const float *upper, *lower;
  unsigned split, rank, n;

  // Copy the columns of a segment, with zeros beyond the last.
  __device__ __forceinline__ void fetch(unsigned segment, SharedRow* out) const {
    const auto entry = [&](unsigned at) {
      const unsigned k = at / kTile, j = segment * kTile + at % kTile;
      return j >= n ? 0 : (k < split ? upper + k * n : lower + (k - split) * n)[j];
    };
    in_batches<4>(threadIdx.x, kThreads, rank * kTile, entry,
                  [&](unsigned at, float x) { out[at / kTile][at % kTile] = x; });
  }
};

__device__ __forceinline__ Thin whole(const float* entries, unsigned rank, unsigned n) {
  return {entries, entries, 0, rank, n};
}

// Two thin matrices, whose rows are as long as a matrix is high and wide.
struct Pair {
  Thin left, right;
};

// The matrix that the coefficients stand for is left' right.
__device__ __forceinline__ Pair component_of(const Work& work, const float* coefficients) {
  const Matrix& matrix = work.matrix;
  const unsigned split = matrix.columns.rank, rank = split + matrix.rows.rank;
  return {{coefficients, matrix.rows.basis, split, rank, work.m},
          {matrix.columns.basis, coefficients + split * work.m, split, rank, work.n}};
}

// A stage writes right X' and then left X, for some matrix X.
__device__ __forceinline__ Pair operands_of(const Work& work, Stage stage) {
  const unsigned l = work.matrix.rows.rank, r = work.matrix.columns.rank, m = work.m, n = work.n;
  if (stage == kSecondHalf) return {whole(work.fresh, r, m), whole(work.fresh + r * m, l, n)};
  return {whole(work.matrix.rows.basis, l, m), whole(work.matrix.columns.basis, r, n)};
}

__device__ __forceinline__ float* result_of(const Work& work, Stage stage) {
  return stage == kSecondHalf ? work.images : work.fresh;
}

__device__ __forceinline__ float dot(const float* a, const float* b, unsigned n) {
  float sum = 0;
#pragma unroll 4
  for (unsigned i = 0; i < n; ++i) sum += a[i] * b[i];
  return sum;
}

// The same with column j of some rows, after the terms that `sum` has.
__device__ __forceinline__ float dot(const float* a, const SharedRow* b, unsigned j, unsigned n,
                                     float sum = 0) {
#pragma unroll 4
  for (unsigned i = 0; i < n; ++i) sum += a[i] * b[i][j];
  return sum;
}

__device__ __forceinline__ float add_up(const float* partials, unsigned count, unsigned stride) {
  float sum = 0;
  in_batches<8>(
      0, 1, count, [=](unsigned i) { return partials[i * stride]; },
      [&](unsigned, float x) { sum += x; });
  return sum;
}

// Write a tile's partial sums of both products of a stage; entry(i, j) gives each entry of X once.
template <class Entry>
__device__ __forceinline__ void project_tile(const Tile& tile, Pair by, Entry entry) {
  constexpr unsigned kSlab = 16;  // rows at a time; a whole tile exceeds the shared memory
  __shared__ SharedRow factors[kMaxRank], slab[kSlab];
  __shared__ float sums[kMaxRank * kTile];
  const unsigned l = by.left.rank, r = by.right.rank;
  by.left.fetch(tile.band, factors);
  by.right.fetch(tile.strip, factors + l);
  float* const of_right = tile.partials + tile.strip * r * tile.m + tile.top;
  float* const of_left =
      tile.partials + tile.across * r * tile.m + tile.band * l * tile.n + tile.left;
  for (unsigned first = 0; first < tile.height; first += kSlab) {
    const unsigned rows = at_most(kSlab, tile.height - first);
    for (unsigned at = threadIdx.x; at < rows * kTile; at += kThreads) {
      const unsigned i = at / kTile, j = at % kTile;
      if (j < tile.width) slab[i][j] = entry(tile.top + first + i, tile.left + j);
    }
    __syncthreads();
    for (unsigned at = threadIdx.x; at < r * kSlab; at += kThreads) {
      const unsigned k = at / kSlab, i = at % kSlab;
      if (i < rows) of_right[k * tile.m + first + i] = dot(factors[l + k], slab[i], tile.width);
    }
    for (unsigned at = threadIdx.x; at < l * kTile; at += kThreads) {
      const unsigned k = at / kTile, j = at % kTile;
      if (j >= tile.width) continue;
      sums[at] = dot(factors[k] + first, slab, j, rows, first > 0 ? sums[at] : 0);
      if (first + rows == tile.height) of_left[k * tile.n + j] = sums[at];
    }
    __syncthreads();
  }
}

// Call visit(i, j, entry) for the entries of a component in a tile.
template <class Visit>
__device__ __forceinline__ void expand_tile(const Tile& tile, Pair component, Visit visit) {
  constexpr unsigned kRows = 4;  // of a thread, which share its loads of the right factor
  __shared__ SharedRow left[kMaxRank], right[kMaxRank];
  component.left.fetch(tile.band, left);
  component.right.fetch(tile.strip, right);
  __syncthreads();
  for (unsigned at = threadIdx.x; at / kTile * kRows < tile.height; at += kThreads) {
    const unsigned first = at / kTile * kRows, j = at % kTile;
    if (j >= tile.width) continue;
    float sums[kRows] = {};
    for (unsigned k = 0; k < component.left.rank; ++k) {
#pragma unroll
      for (unsigned i = 0; i < kRows; ++i) sums[i] += left[k][first + i] * right[k][j];
    }
#pragma unroll
    for (unsigned i = 0; i < kRows; ++i) {
      if (first + i < tile.height) visit(tile.top + first + i, tile.left + j, sums[i]);
    }
  }
}

// Write the partial sums of a b' for the segment with the number of this tile, if there is one.
__device__ __forceinline__ void inner_products(const Tile& tile, Thin a, Thin b, float* partials) {
  __shared__ SharedRow first[kMaxRank], second[kMaxRank];
  if (tile.number * kTile >= a.n) return;
  a.fetch(tile.number, first);
  b.fetch(tile.number, second);
  __syncthreads();
  const unsigned count = a.rank * b.rank, terms = at_most(kTile, a.n - tile.number * kTile);
  for (unsigned at = threadIdx.x; at < count; at += kThreads) {
    partials[tile.number * count + at] = dot(first[at / b.rank], second[at % b.rank], terms);
  }
  __syncthreads();
}

// From those partial sums, call visit(index, entry) for (a b') c, where c has as many rows as b.
template <class Visit>
__device__ __forceinline__ void outer_products(const Tile& tile, Thin a, const float* partials,
                                               Thin c, Visit visit) {
  __shared__ SharedRow factor[kMaxRank];
  __shared__ float inner[kMaxRank * kMaxRank];
  if (tile.number * kTile >= c.n) return;
  for (unsigned at = threadIdx.x; at < a.rank * c.rank; at += kThreads) {
    inner[at] = add_up(partials + at, ceil_div(a.n, kTile), a.rank * c.rank);
  }
  c.fetch(tile.number, factor);
  __syncthreads();
  for (unsigned at = threadIdx.x; at < a.rank * kTile; at += kThreads) {
    const unsigned k = at / kTile, j = tile.number * kTile + at % kTile;
    if (j < c.n) visit(k * c.n + j, dot(inner + k * c.rank, factor, at % kTile, c.rank));
  }
  __syncthreads();
}

}  // namespace paropt::cuda::low_rank_kernels
