// The arithmetic on the matrices of a chunk; see low_rank.cuh, and kernels/low_rank/low_rank.cpp
// for its meaning. A kernel that begins with a Tile has a block for each tile, and with a Work one
// for each matrix.
#include "cuda/low_rank_products.cuh"
#include "kernels/quantization/few_bits_format.hpp"

#ifndef __CUDACC_RTC__
#include "cuda_common.cuh"
#include "low_rank.cuh"
#endif

namespace paropt::cuda {
namespace low_rank_kernels {

using namespace low_rank;

__device__ __forceinline__ float bounded(float x, float limit) {
  return greater(lesser(x, limit), -limit);
}

__device__ __forceinline__ bool skips(const Call& call, const Work& work) {
  return call.stage != kProjection && *work.matrix.usable == 0;
}

// Sum the gradient's magnitudes along the rows, and down the columns of each band. The tiles of a
// band share its rows, so that both reads of an entry happen at about the same time.
__global__ void measure_kernel(const Call call) {
  const Tile tile(call);
  tile.prefetch_gradient();
  const auto size = [&](unsigned i, unsigned j) {
    return fabsf(tile.gradient.get((tile.top + i) * tile.n + j));
  };
  for (unsigned j = tile.left + threadIdx.x; j < tile.left + tile.width; j += kThreads) {
    float sum = 0;
    in_batches<16>(
        0, 1, tile.height, [&](unsigned i) { return size(i, j); },
        [&](unsigned, float x) { sum += x; });
    tile.partials[tile.band * tile.n + j] = sum;
  }
  // The last teams come first, since they have no columns.
  for (unsigned i = (kTeams - 1 - team_number()) * tile.across + tile.strip; i < tile.height;
       i += tile.across * kTeams) {
    const float sum = team_total<float, 16>(tile.n, [&](unsigned j) { return size(i, j); });
    if (team_lane() == 0) tile.magnitudes[tile.top + i] = sum;
  }
}

// Complete the magnitudes of the columns, and return the sum of all.
__device__ __forceinline__ float total_magnitude(const Work& work) {
  constexpr unsigned kColumns = 4;  // of a thread at a time
  for (unsigned first = threadIdx.x; first < work.n; first += kColumns * kThreads) {
    const auto of_band = [&](unsigned band) {
      Four parts = {};
#pragma unroll
      for (unsigned i = 0, j = first; i < kColumns; ++i, j += kThreads) {
        if (j < work.n) parts.at[i] = work.partials[band * work.n + j];
      }
      return parts;
    };
    Four sums = {};
    in_batches<8>(0, 1, work.down, of_band,
                  [&](unsigned, Four parts) { sums.add_product(parts, 1); });
#pragma unroll
    for (unsigned i = 0, j = first; i < kColumns; ++i, j += kThreads) {
      if (j < work.n) work.magnitudes[work.m + j] = sums.at[i];
    }
  }
  return total_of(work.magnitudes, work.m);
}

// ---- project

// Take the next unit; return this thread's terms of the checksum.
__device__ __forceinline__ unsigned rescale(const Side& side, float level) {
  struct Terms {
    float pattern, unit;
  };
  const auto terms = [&](unsigned i) { return Terms{side.pattern[i], side.unit[i]}; };
  unsigned checksum = 0;
  in_batches<8>(threadIdx.x, kThreads, side.n, terms, [&](unsigned i, Terms before) {
    const float unit = sqrtf(before.pattern + kFloor) * level;
    side.change[i] = before.unit / unit;
    side.unit[i] = unit;
    checksum += bits_of(before.pattern);
  });
  return checksum;
}

__global__ void rescale_kernel(const Call call) {
  const Work work(call, blockIdx.x);
  const Matrix& matrix = work.matrix;
  const unsigned lines = work.m + work.n;
  const float size = total_magnitude(work), weight = low_rank::finite(size) ? 1 : 0;
  in_batches<8>(
      threadIdx.x, kThreads, lines, [&](unsigned i) { return work.magnitudes[i]; },
      [&](unsigned i, float magnitude) { work.flags[i] = magnitude > 0; });
  const unsigned checksum =
      block_sum(rescale(matrix.rows, *matrix.level) + rescale(matrix.columns, 1));
  const float change = total_of(matrix.rows.change, work.m) / static_cast<float>(work.m);
  if (threadIdx.x > 0) return;
  const Retention own = retention(size, *matrix.low, *matrix.high, *matrix.last);
  const float last_mean = *matrix.level * *matrix.usable * static_cast<float>(work.m * work.n);
  work.flags[lines] = 1 - weight;
  for (unsigned i = 0; i < kRangeFlags; ++i) {
    work.flags[lines + 1 + i] = last_mean * range_share(i) < own.limit;
  }
  work.notes = {own.kept, weight, change * own.kept, checksum, 0, 0};
}

// Project the residual with the gradient added, or in an iteration the mean.
__global__ void __launch_bounds__(kThreads, kTightly<3>) project_kernel(const Call call) {
  const Tile tile(call);
  if (skips(call, tile)) return;
  const Side &rows = tile.matrix.rows, &columns = tile.matrix.columns;
  const bool accumulates = call.stage == kProjection;
  const float weight = accumulates ? tile.notes.weight : 1,
              kept = accumulates ? tile.notes.kept : 0;
  tile.prefetch_gradient();
  tile.prefetch_residual(call);
  __shared__ Lines lines;
  lines.fill(
      tile,
      [&](unsigned i) { return Lines::Factors{weight / rows.unit[i], rows.change[i] * kept}; },
      [&](unsigned j) { return Lines::Factors{1 / columns.unit[j], columns.change[j]}; });
  float* const residual = accumulates ? call.residual + tile.matrix.first_entry : nullptr;
  struct Terms {
    float gradient, residual;
  };
  const auto terms = [&](unsigned i, unsigned j) {
    const unsigned at = tile.place(i, j);
    return Terms{tile.gradient.get(at), accumulates ? residual[at] : 0};
  };
  project_tile(tile, operands_of(tile, call.stage), terms, [&](unsigned i, unsigned j, Terms x) {
    const Lines::Factors row = lines.rows[i], column = lines.columns[j];
    const float fresh = x.gradient * row.fresh * column.fresh;
    if (!accumulates) return fresh;
    const float sum = x.residual * row.old * column.old + (fresh == fresh ? fresh : 0);
    return residual[tile.place(i, j)] = fabsf(sum) >= kMinEntry ? bounded(sum, kMaxEntry) : 0;
  });
}

__global__ void add_partials_kernel(const Call call) {
  const Tile tile(call);
  if (skips(call, tile)) return;
  const Pair by = operands_of(tile, call.stage);
  const unsigned first = by.right.rank * tile.m, second = by.left.rank * tile.n;
  float* const out = result_of(tile, call.stage);
  tile.share(first, [&](unsigned i) { out[i] = add_up(tile.partials + i, tile.across, first); });
  tile.share(second, [&](unsigned i) {
    out[first + i] = add_up(tile.partials + tile.across * first + i, tile.down, second);
  });
}

// The projections on both bases overlap, and that part must count only once.
__global__ void find_overlap_kernel(const Call call) {
  const Tile tile(call);
  const Thin of_right = operands_of(tile, kSecondHalf).left;
  inner_products(tile, operands_of(tile, kProjection).left, of_right, tile.partials);
}

__global__ void remove_overlap_kernel(const Call call) {
  const Tile tile(call);
  const Pair bases = operands_of(tile, kProjection);
  float* const of_left = tile.fresh + bases.right.rank * tile.m;
  outer_products(tile, bases.left, tile.partials, bases.right,
                 [&](unsigned i, float x) { of_left[i] -= x; });
}

// Add a tile's share of both bases to the checksum. All threads must call it.
__device__ __forceinline__ void add_bases(const Tile& tile) {
  unsigned sum = 0;
  const auto add = [&](const Side& side) {
    tile.share(side.rank * side.n, [&](unsigned i) { sum += bits_of(side.basis[i]); });
  };
  add(tile.matrix.rows);
  add(tile.matrix.columns);
  sum = block_sum(sum);
  if (threadIdx.x == 0) atomicAdd(&tile.notes.checksum, sum);
}

// Move the projections from the residual to the coefficients.
__global__ void __launch_bounds__(kThreads, 3) deflate_kernel(const Call call) {
  const Tile tile(call);
  const Matrix& matrix = tile.matrix;
  tile.prefetch_residual(call);
  add_bases(tile);
  float* const coefficients = call.coefficients + matrix.first_coefficient;
  tile.share(matrix.columns.rank * tile.m + matrix.rows.rank * tile.n, [&](unsigned i) {
    coefficients[i] = coefficients[i] * tile.notes.change + tile.fresh[i];
  });
  float* const residual = call.residual + matrix.first_entry;
  expand_tile(
      tile, component_of(tile, tile.fresh),
      [&](unsigned i, unsigned j) { return residual[tile.place(i, j)]; },
      [&](unsigned i, unsigned j, float x, float old) { residual[tile.place(i, j)] = old - x; });
}

// A block copies each row of the small parameters, and one more flags the checksum.
__global__ void gather_kernel(const Call call) {
  if (blockIdx.x < call.small_count) {
    const SmallRow row = call.small_rows[blockIdx.x];
    for (unsigned i = threadIdx.x; i < few_bits::kRow; i += kThreads) {
      call.small[blockIdx.x * few_bits::kRow + i] =
          i < row.n ? call.gradient.from(row.start).get(i) : 0;
    }
    return;
  }
  unsigned sum = 0;
  for (unsigned i = threadIdx.x; i < call.matrix_count; i += kThreads)
    sum += Work(call, i).notes.checksum;
  sum = block_sum(sum);
  if (threadIdx.x >= kChecksumBits) return;
  float* const flag = call.flags + call.checksum_at + threadIdx.x;
  flag[0] = static_cast<float>(sum >> threadIdx.x & 1);
  flag[kChecksumBits] = 1 - flag[0];
}

// ---- decode

// The reverse of gather_kernel, for the sums of all ranks.
__global__ void scatter_kernel(const Call call) {
  if (blockIdx.x < call.small_count) {
    const SmallRow row = call.small_rows[blockIdx.x];
    for (unsigned i = threadIdx.x; i < row.n; i += kThreads) {
      call.gradient.from(row.start).set(i,
                                        call.small[blockIdx.x * few_bits::kRow + i] / call.ranks);
    }
  } else if (threadIdx.x < kChecksumBits) {
    const float* const flag = call.flags + call.checksum_at + threadIdx.x;
    if (flag[0] > 0 && flag[kChecksumBits] > 0) atomicAnd(call.equal, 0u);
  }
}

// Count a step for the rows and columns without a gradient.
__global__ void count_idle_kernel(const Call call) {
  const Work work(call, blockIdx.x);
  const Matrix& matrix = work.matrix;
  const unsigned lines = work.m + work.n;
  bool used = false;
  for (unsigned i = threadIdx.x; i <= lines; i += kThreads) used |= work.flags[i] > 0;
  used = __syncthreads_or(used);
  for (unsigned i = threadIdx.x; i < lines; i += kThreads) {
    float& idle = i < work.m ? matrix.rows.idle[i] : matrix.columns.idle[i - work.m];
    idle = work.flags[i] > 0 ? 0 : idle + used;
  }
  if (threadIdx.x > 0) return;
  const bool holds = call.held != nullptr && (!used || *matrix.holding > 0);
  *matrix.holding = holds && !used;
  work.notes = {shared_retention(work.flags + lines + 1), 0, 0, 0, used, holds};
}

__global__ void __launch_bounds__(kThreads, 3) write_mean_kernel(const Call call) {
  const Tile tile(call);
  const Side &rows = tile.matrix.rows, &columns = tile.matrix.columns;
  const Notes notes = tile.notes;
  const bool overflows = tile.flags[tile.m + tile.n] > 0;
  tile.prefetch_residual(call);
  __shared__ Lines lines;
  lines.fill(
      tile,
      [&](unsigned i) {
        const float unit = rows.unit[i] / call.ranks;
        return Lines::Factors{rows.idle[i] < kIdleSteps ? unit : 0, rows.change[i] * notes.kept};
      },
      [&](unsigned j) {
        const float unit = columns.unit[j];
        return Lines::Factors{columns.idle[j] < kIdleSteps ? unit : 0, columns.change[j]};
      });
  const std::size_t first = tile.matrix.first_entry;
  const auto sparse = [&](unsigned i, unsigned j) {
    return call.residual ? call.residual[first + tile.place(i, j)] : 0;
  };
  const auto write = [&](unsigned i, unsigned j, float x, float entry) {
    const Lines::Factors row = lines.rows[i], column = lines.columns[j];
    const unsigned at = tile.place(i, j);
    if (call.residual) x += call.is_late ? entry * row.old * column.old : entry;
    if (notes.holds) {
      x += call.held[first + at] * row.old * column.old;
      call.held[first + at] = notes.used ? 0 : x;
      if (!notes.used) x = 0;
    }
    x = x * row.fresh * column.fresh;
    if (call.gradient.type == 'e') x = bounded(x, kMaxFloat16);
    tile.gradient.set(at, overflows ? few_bits::widen(few_bits::kNan) : x);
  };
  expand_tile(tile, component_of(tile, tile.matrix.summed), sparse, write);
}

__device__ __forceinline__ void move_pattern(const Side& side, const float* magnitudes,
                                             float rate) {
  const float mean = total_of(magnitudes, side.n) / static_cast<float>(side.n);
  struct Terms {
    float pattern, magnitude;
  };
  const auto terms = [&](unsigned i) { return Terms{side.pattern[i], magnitudes[i]}; };
  in_batches<8>(threadIdx.x, kThreads, side.n, terms, [&](unsigned i, Terms x) {
    side.pattern[i] = x.pattern + rate * (x.magnitude / mean - x.pattern);
  });
}

__global__ void update_units_kernel(const Call call) {
  const Work work(call, blockIdx.x);
  const Matrix& matrix = work.matrix;
  const float level = total_magnitude(work) / static_cast<float>(work.m * work.n);
  const bool usable = work.notes.used && level > 1 / kMaxLevel && level < kMaxLevel;
  if (threadIdx.x == 0) *matrix.usable = usable;
  if (!usable) return;
  if (threadIdx.x == 0) {
    *matrix.level = lesser(greater(level, *matrix.level / kMaxChange), *matrix.level * kMaxChange);
  }
  move_pattern(matrix.rows, work.magnitudes, call.rate);
  move_pattern(matrix.columns, work.magnitudes + work.m, call.rate);
}

// ---- update_subspace

// The next two kernels do the work of project_kernel and add_partials_kernel for the low-rank
// component of the mean, without forming it.
__global__ void inner_kernel(const Call call) {
  const Tile tile(call);
  if (skips(call, tile)) return;
  const Pair by = operands_of(tile, call.stage);
  const Pair x = component_of(tile, tile.matrix.summed);
  inner_products(tile, by.right, x.right, tile.partials);
  inner_products(tile, by.left, x.left, tile.partials + tile.across * by.right.rank * x.right.rank);
}

__global__ void outer_kernel(const Call call) {
  const Tile tile(call);
  if (skips(call, tile)) return;
  const Pair by = operands_of(tile, call.stage);
  const Pair x = component_of(tile, tile.matrix.summed);
  float* out = result_of(tile, call.stage);
  const auto write = [&](unsigned i, float entry) { out[i] = entry; };
  outer_products(tile, by.right, tile.partials, x.left, write);
  out += by.right.rank * tile.m;
  outer_products(tile, by.left, tile.partials + tile.across * by.right.rank * x.right.rank, x.right,
                 write);
}

// A block for each side of each matrix moves its running images, and orthonormalizes them.
__global__ void __launch_bounds__(kThreads, 2) follow_kernel(const Call call) {
  const Work work(call, blockIdx.x / 2);
  const Matrix& stored = call.matrices[blockIdx.x / 2];
  const Side side = blockIdx.x % 2 == 0 ? stored.rows : stored.columns;
  const unsigned n = side.n, count = side.rank * n,
                 first = blockIdx.x % 2 * stored.rows.rank * work.m;
  if (skips(call, work) || count == 0) return;
  const auto active = [&](unsigned i) { return side.idle[i % n] < kIdleSteps ? 1.0f : 0.0f; };
  const auto image = [&](unsigned i) { return work.images[first + i] * active(i); };
  const float size = block_total(count, [&](unsigned i) { return fabsf(image(i)); });
  if (!low_rank::finite(size) || size == 0) return;
  struct Terms {
    float before, image, active;
  };
  const auto terms = [&](unsigned i) { return Terms{side.images[i], image(i), active(i)}; };
  in_batches<8>(threadIdx.x, kThreads, count, terms, [&](unsigned i, Terms x) {
    side.images[i] = (x.before + call.rate * (x.image / size - x.before)) * x.active;
  });
  __syncthreads();
  orthonormalize(side.images, side.rank, n, reinterpret_cast<double*>(work.partials) + 2 * first,
                 side.basis);
}

}  // namespace low_rank_kernels

#ifndef __CUDACC_RTC__
bool launch_on_matrices(const NamedLaunch& call) {
  using namespace low_rank_kernels;
  static const std::map<std::string, void (*)(Call)> kernels = {
      {"measure", measure_kernel},
      {"rescale", rescale_kernel},
      {"project", project_kernel},
      {"add_partials", add_partials_kernel},
      {"find_overlap", find_overlap_kernel},
      {"remove_overlap", remove_overlap_kernel},
      {"deflate", deflate_kernel},
      {"gather", gather_kernel},
      {"scatter", scatter_kernel},
      {"count_idle", count_idle_kernel},
      {"write_mean", write_mean_kernel},
      {"update_units", update_units_kernel},
      {"inner", inner_kernel},
      {"outer", outer_kernel},
      {"follow", follow_kernel}};
  return launch_named(kernels, call);
}
#endif

}  // namespace paropt::cuda
