// The work of scaling.cpp on one row; see foreach_isa.hpp. V is float or Floats.

template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V bounded(V x, float limit) {
  const V high = V{} + limit;
  x = x > high ? high : x;
  return x < -high ? -high : x;
}

// Add the magnitudes of a row to `columns`, and return their sum.
template <class T>
PAROPT_TARGET float measure_row(const T* row, std::size_t n, float* columns) {
  using scaling::kLanes;
  Floats sums[kLanes / kFloats] = {};
  std::size_t j = 0;
  for (; j + kLanes <= n; j += kLanes) {
    fetch_ahead(row + j);
    for (std::size_t v = 0; v < kLanes / kFloats; ++v) {
      const std::size_t at = j + v * kFloats;
      const Keys keys = reinterpret_cast<Keys>(read<Floats>(row + at)) & 0x7fffffff;
      sums[v] += reinterpret_cast<Floats>(keys);
      write(columns + at, read<Floats>(columns + at) + reinterpret_cast<Floats>(keys));
    }
  }
  float lanes[kLanes], sum = 0;
  std::memcpy(lanes, sums, sizeof lanes);
  for (; j < n; ++j) {
    const float magnitude = std::fabs(read<float>(row + j));
    lanes[j % kLanes] += magnitude;
    columns[j] += magnitude;
  }
  for (const float lane : lanes) sum += lane;
  return sum;
}

template <class V, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void accumulate_at(std::size_t j, float* residual,
                                                      scaling::RowFactors kept, const T* gradient,
                                                      scaling::RowFactors added) {
  const V fresh = read<V>(gradient + j) * added.row * read<V>(added.columns + j);
  const V old = read<V>(residual + j) * kept.row * read<V>(kept.columns + j);
  const V sum = old + (fresh == fresh ? fresh : V{});
  write(residual + j, bounded(sum == sum ? sum : V{}, scaling::kLimit));
}

template <class T>
PAROPT_TARGET void accumulate_row(float* residual, scaling::RowFactors kept, const T* gradient,
                                  scaling::RowFactors added, std::size_t n) {
  std::size_t j = 0;
  for (; j + kFloats <= n; j += kFloats) {
    fetch_ahead(residual + j);
    accumulate_at<Floats>(j, residual, kept, gradient, added);
  }
  for (; j < n; ++j) accumulate_at<float>(j, residual, kept, gradient, added);
}

template <class V, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void scale_at(std::size_t j, const float* values,
                                                 scaling::RowFactors factors, T* gradient) {
  const V x = read<V>(values + j) * factors.row * read<V>(factors.columns + j);
  // An error of rounding must not look like an overflow.
  write(gradient + j, std::is_same_v<T, Float16> ? bounded(x, 65504) : x);
}

template <class T>
PAROPT_TARGET void scale_row(const float* values, scaling::RowFactors factors, T* gradient,
                             std::size_t n) {
  std::size_t j = 0;
  for (; j + kFloats <= n; j += kFloats) scale_at<Floats>(j, values, factors, gradient);
  for (; j < n; ++j) scale_at<float>(j, values, factors, gradient);
}
