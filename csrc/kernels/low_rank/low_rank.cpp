// The arithmetic on the matrices of a chunk; low_rank_messages.cpp has its messages.

#include "low_rank.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <type_traits>

#include "kernels/quantization/few_bits_format.hpp"
#include "low_rank_tiles.hpp"

#define PAROPT_LOOPS "kernels/common/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/low_rank/low_rank_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::low_rank {
namespace {

using subspace::total;

float mean_of(const float* x, std::size_t n) { return total(x, n) / static_cast<float>(n); }

// Call visit(entries, n, offset in the stream) for each small parameter.
template <class T, class Visit>
void all_small(const Chunk& chunk, const Gradient<T>& gradient, const Visit& visit) {
  for (std::size_t i = 0, at = 0; i < chunk.small.size(); ++i) {
    visit(gradient[chunk.matrices.size() + i], chunk.small[i], at);
    at += ceil_div(chunk.small[i], few_bits::kRow) * few_bits::kRow;
  }
}

// Write the sums of the magnitudes in each row, and then in each column. visit(slice, measure)
// calls measure(i) for its rows in order, and may write each just before.
template <class T, class Visit>
void measure_lines(const Matrix& matrix, const T* entries, float* out, const Visit& visit) {
  const std::size_t n = matrix.columns.n;
  const BandSums columns(matrix, n);
  const bool splits = splits_bands(matrix);
  all_slices(matrix, [&](Rows slice) {
    const Scratch<float> discarded(splits ? n : 0);
    float* const sums = splits ? discarded.data() : columns.of(slice);
    std::fill_n(sums, n, 0.0f);
    visit(slice,
          [&](std::size_t i) { out[i] = PAROPT_DISPATCH(measure_row(entries + i * n, n, sums)); });
  });
  if (splits) {
    all_strips(matrix, [&](Rows band, Columns strip) {
      float* const sums = columns.of(band) + strip.first;
      std::fill_n(sums, strip.count(), 0.0f);
      for (std::size_t i = band.first; i < band.end; ++i) {
        PAROPT_DISPATCH(measure_row(entries + i * n + strip.first, strip.count(), sums));
      }
    });
  }
  columns.add_up(out + matrix.rows.n);
}

// ---- project

void rescale(const Side& side, float level) {
  for (std::size_t i = 0; i < side.n; ++i) {
    const float unit = std::sqrt(side.pattern[i] + kFloor) * level;
    side.change[i] = side.unit[i] / unit;
    side.unit[i] = unit;
  }
}

// Set the flags of the rows and columns that have a gradient; return the sum of its magnitudes.
template <class T>
float flag_lines(const Matrix& matrix, const T* gradient, float* flags) {
  const std::size_t m = matrix.rows.n, n = matrix.columns.n;
  measure_lines(matrix, gradient, flags, [](Rows slice, const auto& measure) {
    for (std::size_t i = slice.first; i < slice.end; ++i) measure(i);
  });
  const float size = total(flags, m);
  for (std::size_t i = 0; i < m + n; ++i) flags[i] = flags[i] > 0 ? 1 : 0;
  return size;
}

// Subtract the projections on both bases from the residual. Their overlap must count only once.
void deflate(const Matrix& matrix, float* coefficients, float* residual) {
  const View left = basis_of(matrix.rows), right = basis_of(matrix.columns);
  const std::size_t m = left.columns, n = right.columns;
  const Scratch<float> overlap(left.rows * right.rows);
  product(left, dense(coefficients, right.rows, m).transposed(), overlap);
  multiply(dense(overlap, left.rows, right.rows), right, coefficients + right.rows * m, n,
           Mode::subtract);
  const LowRank component(matrix, coefficients);
  all_slices(matrix, [&](Rows slice) {
    all_tiles(matrix, slice, [&](Rows rows) {
      component.expand(rows, residual + rows.first * n, n, Mode::subtract,
                       next_tile(matrix, rows, residual));
    });
  });
}

template <class T>
void project_matrix(const Chunk& chunk, const Matrix& matrix, const T* gradient) {
  const Side &rows = matrix.rows, &columns = matrix.columns;
  const std::size_t m = rows.n, n = columns.n;
  float* const flags = chunk.values[kFlags] + matrix.first_flag;
  float* const residual = chunk.values[kResidual] + matrix.first_entry;
  const float size = flag_lines(matrix, gradient, flags), weight = finite(size) ? 1 : 0;
  const Retention own = retention(size, *matrix.low, *matrix.high, *matrix.last);
  const float kept = own.kept,
              last_mean = *matrix.level * *matrix.usable * static_cast<float>(m * n);
  flags[m + n] = 1 - weight;
  for (std::size_t i = 0; i < kRangeFlags; ++i) {
    flags[m + n + 1 + i] = last_mean * range_share(i) < own.limit;
  }
  rescale(rows, *matrix.level);
  rescale(columns, 1);
  const Scratch<float> inverse(n), fresh(matrix.coefficients());
  for (std::size_t j = 0; j < n; ++j) inverse[j] = 1 / columns.unit[j];
  const auto accumulate = [&](std::size_t i, float* row) {
    PAROPT_DISPATCH(accumulate_row(residual + i * n, {rows.change[i] * kept, columns.change},
                                   gradient + i * n, {weight / rows.unit[i], inverse}, row, n));
  };
  const auto reload = [&](std::size_t i, Columns strip, float* part) {
    std::copy_n(residual + i * n + strip.first, strip.count(), part);
  };
  project_both(matrix, basis_of(rows), basis_of(columns), fresh, gradient, residual, accumulate,
               reload);
  deflate(matrix, fresh, residual);
  float* const coefficients = chunk.values[kCoefficients] + matrix.first_coefficient;
  const float change = mean_of(rows.change, m) * kept;
  for (std::size_t i = 0, count = matrix.coefficients(); i < count; ++i) {
    coefficients[i] = coefficients[i] * change + fresh[i];
  }
}

// Set one flag for each bit of the shared state's checksum that is 1, and another for each 0.
void flag_checksum(const Chunk& chunk) {
  std::uint32_t sum = 0;
  for (const Matrix& matrix : chunk.matrices) {
    for (const Side& side : {matrix.rows, matrix.columns}) {
      for (std::size_t i = 0; i < side.n; ++i) sum += bits_of(side.pattern[i]);
      for (std::size_t i = 0; i < side.rank * side.n; ++i) sum += bits_of(side.basis[i]);
    }
  }
  float* const flags = chunk.values[kFlags] + chunk.lengths[kFlags] - 2 * kChecksumBits;
  for (std::size_t i = 0; i < kChecksumBits; ++i) {
    flags[i] = static_cast<float>(sum >> i & 1);
    flags[kChecksumBits + i] = 1 - flags[i];
  }
}

// ---- decode

// Reads the sum of a matrix's Top-k entries row by row, with one block at a time in the cache.
class SparseRows {
 public:
  SparseRows(const Matrix& matrix, const Messages& messages)
      : matrix_(matrix), messages_(messages) {}

  void add(std::size_t i, Factors factors, float* row) {
    const std::size_t n = messages_.bytes.empty() ? 0 : matrix_.columns.n;
    for (std::size_t j = 0, count; j < n; j += count) {
      const std::size_t at = (i * n + j) % kSyncBlock;
      load((i * n + j) / kSyncBlock);
      count = std::min(n - j, kSyncBlock - at);
      PAROPT_DISPATCH(add_scaled(row + j, sums_ + at, {factors.row, factors.columns + j}, count));
    }
  }

 private:
  void load(std::size_t block) {
    if (block == block_) return;
    block_ = block;
    const Format& format = *messages_.format;
    sum_block(messages_.bytes, format.offset(kResidual, matrix_.first_block + block),
              std::min(kSyncBlock, matrix_.entries() - block * kSyncBlock), format.code, sums_);
  }

  const Matrix& matrix_;
  const Messages& messages_;
  std::size_t block_ = std::numeric_limits<std::size_t>::max();
  alignas(64) float sums_[kSyncBlock];
};

// What the messages of a step give to all matrices.
struct Arrival {
  const Chunk& chunk;
  const Messages& sparse;
  bool is_late;
  const float* flags;
  float ranks, rate;
};

// Count a step, and write the units; 0 for the lines that have long been without a gradient.
void mask(const Side& side, const float* flags, bool used, float divisor, float* units) {
  for (std::size_t i = 0; i < side.n; ++i) {
    side.idle[i] = flags[i] > 0 ? 0 : side.idle[i] + used;
    units[i] = side.idle[i] < kIdleSteps ? side.unit[i] / divisor : 0;
  }
}

// Move level and patterns towards the magnitudes in the rows and columns of the mean.
void update_units(const Matrix& matrix, const float* magnitudes, bool used, float rate) {
  const float level = total(magnitudes, matrix.rows.n) / static_cast<float>(matrix.entries());
  *matrix.usable = used && level > 1 / kMaxLevel && level < kMaxLevel;
  if (*matrix.usable == 0) return;
  *matrix.level = std::clamp(level, *matrix.level / kMaxChange, *matrix.level * kMaxChange);
  for (const Side& side : {matrix.rows, matrix.columns}) {
    const float mean = mean_of(magnitudes, side.n);
    for (std::size_t i = 0; i < side.n; ++i) {
      side.pattern[i] += rate * (magnitudes[i] / mean - side.pattern[i]);
    }
    magnitudes += side.n;
  }
}

// Join a row with what has been held back; deliver the sum if the matrix is used, else hold it.
void hold_or_release(float* row, float* held, Factors kept, bool used, std::size_t n) {
  PAROPT_DISPATCH(add_scaled(row, held, kept, n));
  std::fill_n(held, n, 0.0f);
  if (!used) std::swap_ranges(row, row + n, held);
}

template <class T>
void decode_matrix(const Arrival& arrival, const Matrix& matrix, T* gradient) {
  const Chunk& chunk = arrival.chunk;
  const std::size_t m = matrix.rows.n, n = matrix.columns.n;
  const float* const flags = arrival.flags + matrix.first_flag;
  const bool used = total(flags, m + n + 1) > 0;
  const float kept = shared_retention(flags + m + n + 1);
  const Scratch<float> units(m + n), magnitudes(m + n), ones(n);
  mask(matrix.rows, flags, used, arrival.ranks, units);
  mask(matrix.columns, flags + m, used, 1, units + m);
  if (flags[m + n] > 0) std::fill_n(units.data(), m, std::numeric_limits<float>::quiet_NaN());
  std::fill_n(ones.data(), n, 1.0f);
  // Pages of `held` that are never touched take no memory.
  const bool holds = chunk.held != nullptr && (!used || *matrix.holding > 0);
  *matrix.holding = holds && !used;
  const LowRank component(matrix, chunk.summed + matrix.first_coefficient);
  measure_lines(matrix, gradient, magnitudes, [&](Rows slice, const auto& measure) {
    const std::size_t stride = stride_for(matrix.columns);
    const Scratch<float> tile(tile_rows(matrix) * stride);
    SparseRows sparse(matrix, arrival.sparse);
    all_tiles(matrix, slice, [&](Rows rows) {
      component.expand(rows, tile, stride, Mode::assign,
                       {gradient + rows.first * n, rows.count() * n});
      for (std::size_t i = rows.first; i < rows.end; ++i) {
        float* const row = tile + (i - rows.first) * stride;
        const Factors from_last = {matrix.rows.change[i] * kept, matrix.columns.change};
        sparse.add(i, arrival.is_late ? from_last : Factors{1, ones}, row);
        if (holds)
          hold_or_release(row, chunk.held + matrix.first_entry + i * n, from_last, used, n);
        PAROPT_DISPATCH(scale_row(row, {units[i], units + m}, gradient + i * n, n));
        measure(i);
      }
    });
  });
  update_units(matrix, magnitudes, used, arrival.rate);
}

// ---- update_subspace

// Move the running images towards new ones, which are overwritten, and orthonormalize them.
void follow(const Side& side, float* images, float rate) {
  const std::size_t n = side.n, count = side.rank * n;
  const Scratch<float> active(n), moved(count), norms(side.rank);
  for (std::size_t i = 0; i < n; ++i) active[i] = side.idle[i] < kIdleSteps ? 1 : 0;
  for (std::size_t at = 0; at < count; at += n) {
    for (std::size_t i = 0; i < n; ++i) moved[at + i] = std::fabs(images[at + i] *= active[i]);
  }
  const float size = total(moved, count);
  if (!finite(size) || size == 0) return;
  for (std::size_t at = 0; at < count; at += n) {
    float* const running = side.images + at;
    for (std::size_t i = 0; i < n; ++i) {
      running[i] = (running[i] + rate * (images[at + i] / size - running[i])) * active[i];
    }
  }
  subspace::orthonormalize(side.images, side.rank, n, side.basis, norms);
}

// both(left, right, out) is project_both for the matrix X whose subspaces are wanted.
template <class Both>
void iterate(const Matrix& matrix, float rate, const Both& both) {
  const Side &rows = matrix.rows, &columns = matrix.columns;
  const std::size_t m = rows.n, n = columns.n, count = rows.rank * m + columns.rank * n;
  const Scratch<float> halfway(matrix.coefficients()), images(count);
  both(basis_of(rows), basis_of(columns), halfway);
  both(dense(halfway, columns.rank, m), dense(halfway + columns.rank * m, rows.rank, n), images);
  parallel_for(2, 128 * count, [&](std::size_t side) {
    side == 0 ? follow(rows, images, rate) : follow(columns, images + rows.rank * m, rate);
  });
}

template <class T>
void iterate_with_mean(const Matrix& matrix, float rate, const T* mean) {
  const std::size_t n = matrix.columns.n;
  const Scratch<float> inverse(n);
  for (std::size_t j = 0; j < n; ++j) inverse[j] = 1 / matrix.columns.unit[j];
  const auto load_part = [&](std::size_t i, Columns strip, float* part) {
    const Factors factors = {1 / matrix.rows.unit[i], inverse + strip.first};
    PAROPT_DISPATCH(scale_row(mean + i * n + strip.first, factors, part, strip.count()));
  };
  const auto load = [&](std::size_t i, float* row) { load_part(i, {0, n}, row); };
  iterate(matrix, rate, [&](View left, View right, float* out) {
    project_both(matrix, left, right, out, mean, nullptr, load, load_part);
  });
}

}  // namespace

template <class T>
void project(const Chunk& chunk, const Gradient<T>& gradient) {
  const StandardArithmetic standard;
  all_matrices(chunk,
               [&](std::size_t i) { project_matrix(chunk, chunk.matrices[i], gradient[i]); });
  float* const small = chunk.values[kSmall];
  std::fill_n(small, chunk.lengths[kSmall], 0.0f);
  all_small(chunk, gradient, [&](const T* entries, std::size_t n, std::size_t at) {
    for (std::size_t i = 0; i < n; ++i) small[at + i] = baseline::read<float>(entries + i);
  });
  flag_checksum(chunk);
}

template <class T>
bool decode(const Messages& current, const Messages& late, std::size_t ranks, float rate,
            const Gradient<T>& gradient) {
  const StandardArithmetic standard;
  const Chunk& chunk = current.format->chunk;
  const Scratch<float> flags(chunk.lengths[kFlags]), small(chunk.lengths[kSmall]);
  sum_stream(current, kFlags, flags);
  const float* const checksum = flags + chunk.lengths[kFlags] - 2 * kChecksumBits;
  for (std::size_t i = 0; i < kChecksumBits; ++i) {
    if (checksum[i] > 0 && checksum[kChecksumBits + i] > 0) return false;
  }
  sum_stream(current, kSmall, small);
  sum_stream(current, kCoefficients, chunk.summed);
  const bool is_late = !current.format->has(kResidual);
  const auto divisor = static_cast<float>(ranks);
  const Arrival arrival = {chunk, is_late ? late : current, is_late, flags, divisor, rate};
  all_small(chunk, gradient, [&](T* entries, std::size_t n, std::size_t at) {
    for (std::size_t i = 0; i < n; ++i) baseline::write(entries + i, small[at + i] / divisor);
  });
  all_matrices(chunk,
               [&](std::size_t i) { decode_matrix(arrival, chunk.matrices[i], gradient[i]); });
  return true;
}

template <class T>
void update_subspace(const Chunk& chunk, float rate, const Gradient<T>& mean) {
  all_matrices(chunk, [&](std::size_t i) {
    const Matrix& matrix = chunk.matrices[i];
    if (*matrix.usable == 0) return;
    if (!mean.empty()) return iterate_with_mean(matrix, rate, mean[i]);
    const LowRank component(matrix, chunk.summed + matrix.first_coefficient);
    iterate(matrix, rate,
            [&](View left, View right, float* out) { component.project_both(left, right, out); });
  });
}

#define PAROPT_LOW_RANK(T)                                                                        \
  template void project(const Chunk&, const Gradient<T>&);                                        \
  template bool decode(const Messages&, const Messages&, std::size_t, float, const Gradient<T>&); \
  template void update_subspace(const Chunk&, float, const Gradient<T>&);
PAROPT_LOW_RANK(float)
PAROPT_LOW_RANK(Float16)
PAROPT_LOW_RANK(BFloat16)

}  // namespace paropt::low_rank
