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
    in_batches<8>(
        0, 1, tile.height, [&](unsigned i) { return size(i, j); },
        [&](unsigned, float x) { sum += x; });
    tile.partials[tile.band * tile.n + j] = sum;
  }
  for (unsigned i = tile.strip * kTeams + team_number(); i < tile.height;
       i += tile.across * kTeams) {
    const float sum = team_total(tile.n, [&](unsigned j) { return size(i, j); });
    if (team_lane() == 0) tile.magnitudes[tile.top + i] = sum;
  }
}

// Complete the magnitudes of the columns, and return the sum of all.
__device__ __forceinline__ float total_magnitude(const Work& work) {
  for (unsigned j = threadIdx.x; j < work.n; j += kThreads) {
    work.magnitudes[work.m + j] = add_up(work.partials + j, work.down, work.n);
  }
  return total_of(work.magnitudes, work.m);
}

// ---- project

// Take the next unit; return this thread's terms of the checksum.
__device__ __forceinline__ unsigned rescale(const Side& side, float level) {
  unsigned checksum = 0;
  for (unsigned i = threadIdx.x; i < side.n; i += kThreads) {
    const float unit = sqrtf(side.pattern[i] + kFloor) * level;
    side.change[i] = side.unit[i] / unit;
    side.unit[i] = unit;
    checksum += bits_of(side.pattern[i]);
  }
  in_batches<16>(
      threadIdx.x, kThreads, side.rank * side.n, [&](unsigned i) { return side.basis[i]; },
      [&](unsigned, float x) { checksum += bits_of(x); });
  return checksum;
}

__global__ void rescale_kernel(const Call call) {
  const Work work(call, blockIdx.x);
  const Matrix& matrix = work.matrix;
  const unsigned lines = work.m + work.n;
  const float size = total_magnitude(work), weight = low_rank::finite(size) ? 1 : 0;
  for (unsigned i = threadIdx.x; i < lines; i += kThreads) work.flags[i] = work.magnitudes[i] > 0;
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
__global__ void project_kernel(const Call call) {
  const Tile tile(call);
  if (skips(call, tile)) return;
  const Side &rows = tile.matrix.rows, &columns = tile.matrix.columns;
  const bool accumulates = call.stage == kProjection;
  const float weight = accumulates ? tile.notes.weight : 1,
              kept = accumulates ? tile.notes.kept : 0;
  tile.prefetch_gradient();
  tile.prefetch_residual(call);
  project_tile(tile, operands_of(tile, call.stage), [&](unsigned i, unsigned j) {
    const float entry = tile.gradient.get(i * tile.n + j);
    const float fresh = entry * (weight / rows.unit[i]) * (1 / columns.unit[j]);
    if (!accumulates) return fresh;
    float& residual = call.residual[tile.matrix.first_entry + i * tile.n + j];
    const float sum =
        residual * (rows.change[i] * kept) * columns.change[j] + (fresh == fresh ? fresh : 0);
    return residual = fabsf(sum) >= kMinEntry ? bounded(sum, kMaxEntry) : 0;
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

// Move the projections from the residual to the coefficients.
__global__ void deflate_kernel(const Call call) {
  const Tile tile(call);
  const Matrix& matrix = tile.matrix;
  tile.prefetch_residual(call);
  expand_tile(tile, component_of(tile, tile.fresh), [&](unsigned i, unsigned j, float x) {
    call.residual[matrix.first_entry + i * tile.n + j] -= x;
  });
  float* const coefficients = call.coefficients + matrix.first_coefficient;
  tile.share(matrix.columns.rank * tile.m + matrix.rows.rank * tile.n, [&](unsigned i) {
    coefficients[i] = coefficients[i] * tile.notes.change + tile.fresh[i];
  });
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

__global__ void write_mean_kernel(const Call call) {
  const Tile tile(call);
  const Side &rows = tile.matrix.rows, &columns = tile.matrix.columns;
  const Notes notes = tile.notes;
  const bool overflows = tile.flags[tile.m + tile.n] > 0;
  const Pair component = component_of(tile, call.coefficients + tile.matrix.first_coefficient);
  tile.prefetch_residual(call);
  expand_tile(tile, component, [&](unsigned i, unsigned j, float x) {
    const std::size_t at = tile.matrix.first_entry + i * tile.n + j;
    const auto from_last = [&](float old) {
      return old * (rows.change[i] * notes.kept) * columns.change[j];
    };
    if (call.residual) x += call.is_late ? from_last(call.residual[at]) : call.residual[at];
    if (notes.holds) {
      x += from_last(call.held[at]);
      call.held[at] = notes.used ? 0 : x;
      if (!notes.used) x = 0;
    }
    x *= rows.idle[i] < kIdleSteps ? rows.unit[i] / call.ranks : 0;
    x *= columns.idle[j] < kIdleSteps ? columns.unit[j] : 0;
    if (call.gradient.type == 'e') x = bounded(x, kMaxFloat16);
    tile.gradient.set(i * tile.n + j, overflows ? few_bits::widen(few_bits::kNan) : x);
  });
}

__device__ __forceinline__ void move_pattern(const Side& side, const float* magnitudes,
                                             float rate) {
  const float mean = total_of(magnitudes, side.n) / static_cast<float>(side.n);
  for (unsigned i = threadIdx.x; i < side.n; i += kThreads) {
    side.pattern[i] += rate * (magnitudes[i] / mean - side.pattern[i]);
  }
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
  const Pair x = component_of(tile, call.coefficients + tile.matrix.first_coefficient);
  inner_products(tile, by.right, x.right, tile.partials);
  inner_products(tile, by.left, x.left, tile.partials + tile.across * by.right.rank * x.right.rank);
}

__global__ void outer_kernel(const Call call) {
  const Tile tile(call);
  if (skips(call, tile)) return;
  const Pair by = operands_of(tile, call.stage);
  const Pair x = component_of(tile, call.coefficients + tile.matrix.first_coefficient);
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
