// What the kernels of low_rank.cu are given; paropt_hpc/torch/compression/cuda/codec.py fills it
// in. A chunk has far fewer than 2^32 entries.
#pragma once

#include "cuda/subspace.cuh"
#include "kernels/quantization/few_bits_format.hpp"

namespace paropt::cuda::low_rank_kernels {

using few_bits::kMaxPieces;
using low_rank::Side;

constexpr unsigned kTile = subspace::kSegment;  // rows and columns

struct Matrix {
  Side rows, columns;
  float *level, *usable, *holding, *low, *high, *last;  // one number each
  const float* summed;                                  // the coefficients of all ranks
  std::size_t start;                                    // in the gradient
  std::size_t first_entry, first_coefficient, first_flag, first_tile;
  std::size_t notes, magnitudes, fresh, images, partials;  // places in the workspace
};

// What the block for a whole matrix leaves for the blocks of its tiles.
struct Notes {
  float kept, weight, change;
  unsigned checksum, used, holds;
};

// A row of the small parameters, in the gradient.
struct SmallRow {
  std::size_t start, n;
};

// The type is a value, since a kernel for each would take NVRTC three times as long at each start.
struct Entries {
  void* entries;
  std::size_t type;  // NumPy's letter

  __device__ __forceinline__ float get(std::size_t i) const {
    if (type == 'f') return static_cast<const float*>(entries)[i];
    const std::uint16_t bits = static_cast<const std::uint16_t*>(entries)[i];
    return type == 'e' ? to_float(Float16{bits}) : to_float(BFloat16{bits});
  }

  __device__ __forceinline__ void set(std::size_t i, float x) const {
    if (type == 'f') {
      static_cast<float*>(entries)[i] = x;
    } else {
      static_cast<std::uint16_t*>(entries)[i] =
          type == 'e' ? rounded<Float16>(x).bits : rounded<BFloat16>(x).bits;
    }
  }
};

// Pieces that count as one vector. No parameter spans two, and unused ones begin beyond its end.
struct Gradient {
  std::size_t type, starts[kMaxPieces];
  char* pieces[kMaxPieces];

  __device__ __forceinline__ Entries from(std::size_t start) const {
    char* found = pieces[0];
#pragma unroll
    for (unsigned i = 0; i < kMaxPieces; ++i) {
      if (starts[i] <= start) found = pieces[i] + (start - starts[i]) * (type == 'f' ? 4 : 2);
    }
    return {found, type};
  }
};

// A subspace iteration multiplies by a matrix twice.
enum Stage : std::size_t { kProjection, kFirstHalf, kSecondHalf };

struct Call {
  const Matrix* matrices;
  const SmallRow* small_rows;
  std::size_t matrix_count, small_count, checksum_at;
  // The streams: this rank's in a projection, else the sums of all. `residual` may then be null.
  float *small, *coefficients, *flags, *residual;
  float *held, *workspace;
  unsigned* equal;  // unequal checksums clear it
  Gradient gradient;
  Stage stage;
  std::size_t is_late;
  float ranks, rate;
};

// A matrix with its arrays for one call.
struct Work {
  Matrix matrix;
  unsigned m, n, down, across;  // entries and tiles along both sides
  Entries gradient;
  Notes& notes;
  float *flags, *magnitudes, *fresh, *images, *partials;

  __device__ __forceinline__ Work(const Call& call, unsigned number)
      : matrix(call.matrices[number]),
        m(matrix.rows.n),
        n(matrix.columns.n),
        down(ceil_div(m, kTile)),
        across(ceil_div(n, kTile)),
        gradient(call.gradient.from(matrix.start)),
        notes(*reinterpret_cast<Notes*>(call.workspace + matrix.notes)),
        flags(call.flags + matrix.first_flag),
        magnitudes(call.workspace + matrix.magnitudes),
        fresh(call.workspace + matrix.fresh),
        images(call.workspace + matrix.images),
        partials(call.workspace + matrix.partials) {}
};

__device__ __forceinline__ unsigned matrix_of_block(const Call& call) {
  unsigned low = 0;
  for (unsigned high = call.matrix_count; high - low > 1;) {
    const unsigned middle = (low + high) / 2;
    if (call.matrices[middle].first_tile <= blockIdx.x) {
      low = middle;
    } else {
      high = middle;
    }
  }
  return low;
}

// The tile of this block, in a grid with a block for each tile of each matrix.
struct Tile : Work {
  unsigned number, count, band, strip, top, left, height, width;

  __device__ __forceinline__ explicit Tile(const Call& call)
      : Work(call, matrix_of_block(call)),
        number(blockIdx.x - matrix.first_tile),
        count(down * across),
        band(number / across),
        strip(number % across),
        top(band * kTile),
        left(strip * kTile),
        height(at_most(kTile, m - top)),
        width(at_most(kTile, n - left)) {}

  // The place in the matrix of an entry of the tile.
  __device__ __forceinline__ unsigned place(unsigned i, unsigned j) const {
    return (top + i) * n + left + j;
  }

  // Begin to fetch the tile of a matrix, whose entries have so many bytes.
  __device__ __forceinline__ void prefetch_from(const void* entries, unsigned bytes) const {
    for (unsigned i = top + warp_number(); i < top + height; i += kWarps) {
      prefetch(static_cast<const char*>(entries) + (i * n + left) * bytes, width * bytes);
    }
  }
  __device__ __forceinline__ void prefetch_gradient() const {
    prefetch_from(gradient.entries, gradient.type == 'f' ? 4 : 2);
  }
  __device__ __forceinline__ void prefetch_residual(const Call& call) const {
    if (call.residual) prefetch_from(call.residual + matrix.first_entry, sizeof(float));
  }

  // Divide other work on the matrix among the threads of all its tiles.
  template <class Visit>
  __device__ __forceinline__ void share(unsigned items, Visit visit) const {
    for (unsigned i = number * kThreads + threadIdx.x; i < items; i += count * kThreads) visit(i);
  }
};

}  // namespace paropt::cuda::low_rank_kernels
