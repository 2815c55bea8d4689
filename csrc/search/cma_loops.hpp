// The one loop behind the matrix products of cma.cpp; see foreach_isa.hpp.

// As add_rows(), for as many tiles of kWidth columns as fit. A tile's sums stay in registers.
template <std::size_t kWidth>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t add_tiles(const Combination& sum, std::size_t begin,
                                                         double* out) {
  for (; begin + kWidth <= sum.n; begin += kWidth) {
    double tile[kWidth];
    for (std::size_t j = 0; j < kWidth; ++j) tile[j] = out[begin + j];
    const std::size_t count = sum.is_triangular ? begin + kWidth : sum.count;
    for (std::size_t k = 0; k < count; ++k) {
      const double factor = sum.factors[k], *row = sum.rows + k * sum.n + begin;
      for (std::size_t j = 0; j < kWidth; ++j) tile[j] += factor * row[j];
    }
    for (std::size_t j = 0; j < kWidth; ++j) out[begin + j] = tile[j];
  }
  return begin;
}

// Add a combination to out, in the columns from begin on, one row after the other.
PAROPT_TARGET void add_rows(const Combination& sum, std::size_t begin, double* out) {
  begin = add_tiles<(16 << PAROPT_LEVEL)>(sum, begin, out);
  begin = add_tiles<8>(sum, begin, out);
  begin = add_tiles<2>(sum, begin, out);
  add_tiles<1>(sum, begin, out);
}
