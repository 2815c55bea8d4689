#include "scaling.hpp"

#include <algorithm>
#include <cmath>
#include <type_traits>

namespace paropt::scaling {

struct RowFactors {
  float row;
  const float* columns;
};

}  // namespace paropt::scaling

#define PAROPT_LOOPS "kernels/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/scaling_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::scaling {
namespace {

// A row of one of several matrices; its number and its band count through all of them.
template <class T>
struct Row {
  T* entries;
  std::size_t n, matrix, number, band;

  RowFactors of(Factors factors) const {
    return {factors.rows[number], factors.columns + matrix * n};
  }
};

template <class T>
void clear(Sums sums, const Matrices<T>& matrices) {
  std::fill_n(sums.columns, matrices.entries.size() * matrices.bands() * matrices.columns, 0.0f);
}

template <class T>
void measure(const Row<T>& row, Sums sums) {
  float* const columns = sums.columns + row.band * row.n;
  sums.rows[row.number] = PAROPT_DISPATCH(measure_row(row.entries, row.n, columns));
}

// Call `visit` for all rows; one thread has those of a band, in their order.
template <class T, class Visit>
void all_rows(const Matrices<T>& matrices, const Visit& visit) {
  const std::size_t m = matrices.rows, n = matrices.columns, bands = matrices.bands();
  const std::size_t count = matrices.entries.size();
  [[maybe_unused]] const int threads = threads_for_entries(count * m * n);
#pragma omp parallel for num_threads(threads) if (threads > 1) schedule(static)
  for (std::size_t band = 0; band < count * bands; ++band) {
    const std::size_t matrix = band / bands, first = band % bands * kBand;
    for (std::size_t i = first; i < std::min(m, first + kBand); ++i) {
      visit(Row<T>{matrices.entries[matrix] + i * n, n, matrix, matrix * m + i, band});
    }
  }
}

}  // namespace

template <class T>
void magnitudes(const Matrices<const T>& matrices, Sums sums) {
  clear(sums, matrices);
  all_rows(matrices, [&](const Row<const T>& row) { measure(row, sums); });
}

template <class T>
void accumulate(float* residual, Factors kept, const Matrices<const T>& gradients, Factors added) {
  all_rows(gradients, [&](const Row<const T>& row) {
    PAROPT_DISPATCH(accumulate_row(residual + row.number * row.n, row.of(kept), row.entries,
                                   row.of(added), row.n));
  });
}

template <class T>
void scale(const float* values, Factors factors, const Matrices<T>& gradients, Sums sums) {
  clear(sums, gradients);
  all_rows(gradients, [&](const Row<T>& row) {
    PAROPT_DISPATCH(scale_row(values + row.number * row.n, row.of(factors), row.entries, row.n));
    measure(row, sums);
  });
}

#define PAROPT_SCALING(T)                                                       \
  template void magnitudes(const Matrices<const T>&, Sums);                     \
  template void accumulate(float*, Factors, const Matrices<const T>&, Factors); \
  template void scale(const float*, Factors, const Matrices<T>&, Sums);
PAROPT_SCALING(float)
PAROPT_SCALING(Float16)
PAROPT_SCALING(BFloat16)

}  // namespace paropt::scaling
