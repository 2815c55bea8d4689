// The work of low_rank.cpp on one row; see foreach_isa.hpp. V is float or Floats.

using low_rank::Factors;

template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V bounded(V x, float limit) {
  const V high = V{} + limit;
  x = high < x ? high : x;
  return -high > x ? -high : x;
}

template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V absolute(V x) {
  if constexpr (std::is_same_v<V, float>) {
    return std::fabs(x);
  } else {
    return reinterpret_cast<V>(reinterpret_cast<Keys>(x) & 0x7fffffff);
  }
}

template <class V, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V scaled(const T* row, Factors factors, std::size_t j) {
  return read<V>(row + j) * factors.row * read<V>(factors.columns + j);
}

// Add the magnitudes of a row to `columns`, and return their sum.
template <class T>
PAROPT_TARGET float measure_row(const T* row, std::size_t n, float* columns) {
  using subspace::kLanes;
  Floats sums[kLanes / kFloats] = {};
  std::size_t j = 0;
  for (; j + kLanes <= n; j += kLanes) {
    fetch_ahead(row + j);
    for (std::size_t v = 0; v < kLanes / kFloats; ++v) {
      const std::size_t at = j + v * kFloats;
      const Floats magnitude = absolute(read<Floats>(row + at));
      sums[v] += magnitude;
      write(columns + at, read<Floats>(columns + at) + magnitude);
    }
  }
  float lanes[kLanes];
  std::memcpy(lanes, sums, sizeof lanes);
  for (; j < n; ++j) {
    const float magnitude = absolute(read<float>(row + j));
    lanes[j % kLanes] += magnitude;
    columns[j] += magnitude;
  }
  return subspace::fold_lanes(lanes);
}

template <class V, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void accumulate_at(std::size_t j, float* residual, Factors kept,
                                                      const T* gradient, Factors added,
                                                      float* copy) {
  const V fresh = scaled<V>(gradient, added, j);
  const V sum = scaled<V>(residual, kept, j) + (fresh == fresh ? fresh : V{});
  const V x = absolute(sum) >= low_rank::kMinEntry ? bounded(sum, low_rank::kMaxEntry) : V{};
  write(residual + j, x);
  write(copy + j, x);
}

// residual = copy = residual * kept + gradient * added, within its limits; NaN becomes 0.
template <class T>
PAROPT_TARGET void accumulate_row(float* residual, Factors kept, const T* gradient, Factors added,
                                  float* copy, std::size_t n) {
  std::size_t j = 0;
  for (; j + kFloats <= n; j += kFloats)
    accumulate_at<Floats>(j, residual, kept, gradient, added, copy);
  for (; j < n; ++j) accumulate_at<float>(j, residual, kept, gradient, added, copy);
}

// sums += values * factors
PAROPT_TARGET inline void add_scaled(float* __restrict sums, const float* values, Factors factors,
                                     std::size_t n) {
  for (std::size_t j = 0; j < n; ++j) sums[j] += values[j] * factors.row * factors.columns[j];
}

template <class V, class From, class To>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void scale_at(std::size_t j, const From* values, Factors factors,
                                                 To* out) {
  const V x = scaled<V>(values, factors, j);
  // An error of rounding must not look like an overflow.
  write(out + j, std::is_same_v<To, Float16> ? bounded(x, low_rank::kMaxFloat16) : x);
}

// out = values * factors
template <class From, class To>
PAROPT_TARGET void scale_row(const From* values, Factors factors, To* out, std::size_t n) {
  std::size_t j = 0;
  for (; j + kFloats <= n; j += kFloats) scale_at<Floats>(j, values, factors, out);
  for (; j < n; ++j) scale_at<float>(j, values, factors, out);
}
