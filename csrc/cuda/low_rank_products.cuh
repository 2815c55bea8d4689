// The thin matrix products of low_rank.cu, in the order of kernels/low_rank/low_rank_format.hpp.
//
// A block sums one segment of the terms, and a later kernel adds these partial sums in their order.
// cuBLAS would choose the order by the GPU.
#pragma once

#include "cuda/low_rank_tables.cuh"

namespace paropt::cuda::low_rank_kernels {

using SharedRow = float[kTile + 1];  // odd, so that a column spreads over all banks

// Neighbours that one instruction loads. The products are bound by their loads of shared memory.
struct alignas(16) Four {
  float at[4];

  __device__ __forceinline__ void add_product(const Four factors, float x) {
#pragma unroll
    for (unsigned i = 0; i < 4; ++i) at[i] += factors.at[i] * x;
  }
};

// `rank` rows of n entries; those from `split` on are in a second array.
struct Thin {
  const float *upper, *lower;
  unsigned split, rank, n;

  // Call put(k, j, entry) for the columns of a segment, with zeros beyond the last.
  template <class Put>
  __device__ __forceinline__ void fetch(unsigned segment, Put put) const {
    const auto entry = [&](unsigned at) {
      const unsigned k = at / kTile, j = segment * kTile + at % kTile;
      return j >= n ? 0 : (k < split ? upper + k * n : lower + (k - split) * n)[j];
    };
    in_batches<8>(threadIdx.x, kThreads, rank * kTile, entry,
                  [&](unsigned at, float x) { put(at / kTile, at % kTile, x); });
  }
  __device__ __forceinline__ void fetch(unsigned segment, SharedRow* out) const {
    fetch(segment, [=](unsigned k, unsigned j, float x) { out[k][j] = x; });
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

// The same with column j of some rows.
__device__ __forceinline__ float dot(const float* a, const SharedRow* b, unsigned j, unsigned n) {
  float sum = 0;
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

// Two numbers for each row of a tile, and two for each column.
struct Lines {
  struct alignas(8) Factors {
    float fresh, old;  // for the entries of this step, and for those of earlier ones
  };
  Factors rows[kTile], columns[kTile];

  // The functions get the number of a line in the matrix. A barrier must follow.
  template <class OfRow, class OfColumn>
  __device__ __forceinline__ void fill(const Tile& tile, OfRow of_row, OfColumn of_column) {
    for (unsigned at = threadIdx.x; at < 2 * kTile; at += kThreads) {
      const unsigned i = at % kTile;
      if (at < kTile && i < tile.height) rows[i] = of_row(tile.top + i);
      if (at >= kTile && i < tile.width) columns[i] = of_column(tile.left + i);
    }
  }
};

// Copy a segment of a thin matrix, with each four rows side by side.
__device__ __forceinline__ void fetch_by_fours(Thin thin, unsigned segment, Four (*out)[kTile]) {
  thin.fetch(segment, [=](unsigned k, unsigned j, float x) { out[k / 4][j].at[k % 4] = x; });
  for (unsigned k = thin.rank; k % 4 != 0; ++k) {
    for (unsigned j = threadIdx.x; j < kTile; j += kThreads) out[k / 4][j].at[k % 4] = 0;
  }
}

// Write four sums to the rows from k on, as far as there are so many.
__device__ __forceinline__ void put_four(Four sums, unsigned k, unsigned rank, unsigned n,
                                         float* out) {
#pragma unroll
  for (unsigned i = 0; i < 4; ++i) {
    if (k + i < rank) out[(k + i) * n] = sums.at[i];
  }
}

// Write a tile's partial sums of both products of a stage. entry(i, j, fetch(i, j)) gives each
// entry of X once; i and j count within the tile. A barrier comes before the first call.
template <class Fetch, class Entry>
__device__ __forceinline__ void project_tile(const Tile& tile, Pair by, Fetch fetch, Entry entry) {
  using Fetched = decltype(fetch(0, 0));  // NVRTC 12 takes a generic lambda for the host's
  constexpr unsigned kSlab = 32;          // rows at a time; a whole tile exceeds the shared memory
  constexpr unsigned kItems = kMaxRank / 4 * kTile / kThreads;
  __shared__ Four factors[kMaxRank / 4 + 1][kTile];
  __shared__ SharedRow slab[kSlab];
  const unsigned l = by.left.rank, r = by.right.rank, lefts = ceil_div(l, 4);
  fetch_by_fours(by.left, tile.band, factors);
  fetch_by_fours(by.right, tile.strip, factors + lefts);
  float* const of_right = tile.partials + tile.strip * r * tile.m + tile.top;
  float* const of_left =
      tile.partials + tile.across * r * tile.m + tile.band * l * tile.n + tile.left;
  Four down[kItems] = {};
  for (unsigned first = 0; first < tile.height; first += kSlab) {
    const unsigned rows = at_most(kSlab, tile.height - first);
    __syncthreads();
    in_batches<8>(
        threadIdx.x, kThreads, rows * kTile,
        [&](unsigned at) {
          return at % kTile < tile.width ? fetch(first + at / kTile, at % kTile) : Fetched{};
        },
        [&](unsigned at, Fetched fetched) {
          const unsigned i = at / kTile, j = at % kTile;
          if (j < tile.width) slab[i][j] = entry(first + i, j, fetched);
        });
    __syncthreads();
    for (unsigned at = threadIdx.x; at / kSlab * 4 < r; at += kThreads) {
      const unsigned group = at / kSlab, i = at % kSlab;
      if (i >= rows) continue;
      Four along = {};
#pragma unroll 8
      for (unsigned j = 0; j < tile.width; ++j)
        along.add_product(factors[lefts + group][j], slab[i][j]);
      put_four(along, 4 * group, r, tile.m, of_right + first + i);
    }
#pragma unroll
    for (unsigned own = 0; own < kItems; ++own) {
      const unsigned at = own * kThreads + threadIdx.x, group = at / kTile, j = at % kTile;
      if (group >= lefts || j >= tile.width) continue;
#pragma unroll 4
      for (unsigned i = 0; i < rows; ++i)
        down[own].add_product(factors[group][first + i], slab[i][j]);
      if (first + rows == tile.height) put_four(down[own], 4 * group, l, tile.n, of_left + j);
    }
  }
}

// Call visit(i, j, entry, fetch(i, j)) for the entries of a component; i and j count within the
// tile. The fetches are under way during the products. A barrier comes before the first call.
template <class Fetch, class Visit>
__device__ __forceinline__ void expand_tile(const Tile& tile, Pair component, Fetch fetch,
                                            Visit visit) {
  constexpr unsigned kRows = 8;  // of a thread, which share its loads of the right factor
  __shared__ Four left[kMaxRank][kTile / 4];
  __shared__ SharedRow right[kMaxRank];
  component.left.fetch(tile.band,
                       [](unsigned k, unsigned i, float x) { left[k][i / 4].at[i % 4] = x; });
  component.right.fetch(tile.strip, right);
  __syncthreads();
  for (unsigned at = threadIdx.x; at / kTile * kRows < tile.height; at += kThreads) {
    const unsigned first = at / kTile * kRows, j = at % kTile;
    if (j >= tile.width) continue;
    float fetched[kRows] = {};
#pragma unroll
    for (unsigned i = 0; i < kRows; ++i) {
      if (first + i < tile.height) fetched[i] = fetch(first + i, j);
    }
    Four sums[kRows / 4] = {};
#pragma unroll 2
    for (unsigned k = 0; k < component.left.rank; ++k) {
#pragma unroll
      for (unsigned i = 0; i < kRows / 4; ++i)
        sums[i].add_product(left[k][first / 4 + i], right[k][j]);
    }
#pragma unroll
    for (unsigned i = 0; i < kRows; ++i) {
      if (first + i < tile.height) visit(first + i, j, sums[i / 4].at[i % 4], fetched[i]);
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
