// The loops of subspace.cpp; see foreach_isa.hpp.
//
// A vector of a product holds neighbouring outputs, never terms of one sum. So its width does not
// change the result.

using subspace::kLanes;
using subspace::Mode;
using subspace::Prefetch;
using subspace::View;

constexpr std::size_t kVectorBytes = 16 << PAROPT_LEVEL;

// A tile of the product that stays in registers: kRows rows of kVectors vectors of kWidth floats.
template <std::size_t kRows, std::size_t kVectors, std::size_t kWidth>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void multiply_tile(const View a, const View b, float* out,
                                                      std::size_t stride, Mode mode) {
  typedef float V __attribute__((vector_size(kWidth * sizeof(float)), aligned(4), may_alias));
  V sums[kRows * kVectors];
#pragma GCC unroll 16
  for (std::size_t s = 0; s < kRows * kVectors; ++s) {
    const V* old = reinterpret_cast<const V*>(out + s / kVectors * stride) + s % kVectors;
    sums[s] = mode == Mode::resume ? *old : V{};
  }
#pragma GCC unroll 2
  for (std::size_t k = 0; k < a.columns; ++k) {
    const V* row = reinterpret_cast<const V*>(b.data + k * b.row_stride);
#pragma GCC unroll 16
    for (std::size_t s = 0; s < kRows * kVectors; ++s) {
      sums[s] += *a.at(s / kVectors, k) * row[s % kVectors];
    }
  }
#pragma GCC unroll 16
  for (std::size_t s = 0; s < kRows * kVectors; ++s) {
    V* to = reinterpret_cast<V*>(out + s / kVectors * stride) + s % kVectors;
    *to = mode == Mode::add ? *to + sums[s] : mode == Mode::subtract ? *to - sums[s] : sums[s];
  }
}

// The columns from j on, in strips of kVectors vectors and then in narrower ones.
template <Mode kMode, std::size_t kVectors = 2, std::size_t kWidth = kVectorBytes / sizeof(float)>
PAROPT_TARGET void multiply_strips(const View a, const View b, std::size_t j, float* out,
                                   std::size_t stride, Prefetch& ahead) {
  constexpr std::size_t kStrip = kVectors * kWidth, kRows = 8 / kVectors;
  // One line for every 256 multiplications is about what the memory can deliver meanwhile.
  const std::size_t lines = ceil_div(a.columns * kRows * kStrip, 256);
  for (; j + kStrip <= b.columns; j += kStrip) {
    const View strip = b.column_range(j, kStrip);
    std::size_t i = 0;
    for (; i + kRows <= a.rows; i += kRows) {
      const auto bytes = std::min<std::size_t>(64 * lines, ahead.end - ahead.next);
      for (std::size_t at = 0; at < bytes; at += 64) __builtin_prefetch(ahead.next + at, 0, 2);
      ahead.next += bytes;
      multiply_tile<kRows, kVectors, kWidth>(a.row_range(i, kRows), strip, out + i * stride + j,
                                             stride, kMode);
    }
    for (; i < a.rows; ++i) {
      multiply_tile<1, kVectors, kWidth>(a.row_range(i, 1), strip, out + i * stride + j, stride,
                                         kMode);
    }
  }
  if constexpr (kStrip > 1) {
    constexpr std::size_t kNext = kStrip > 4 ? kStrip / 2 : 1;
    if (j < b.columns) multiply_strips<kMode, 1, kNext>(a, b, j, out, stride, ahead);
  }
}

// The sum of x, or with kDot that of x * y.
template <bool kDot, class T>
PAROPT_TARGET T sum_in_lanes(const T* x, [[maybe_unused]] const T* y, std::size_t n) {
  typedef T V __attribute__((vector_size(kVectorBytes), aligned(sizeof(T)), may_alias));
  constexpr std::size_t kVectors = kLanes * sizeof(T) / kVectorBytes;
  V sums[kVectors] = {};
  std::size_t j = 0;
  for (; j + kLanes <= n; j += kLanes) {
    for (std::size_t v = 0; v < kVectors; ++v) {
      V term = reinterpret_cast<const V*>(x + j)[v];
      if constexpr (kDot) term *= reinterpret_cast<const V*>(y + j)[v];
      sums[v] += term;
    }
  }
  T lanes[kLanes];
  std::memcpy(lanes, sums, sizeof lanes);
  for (; j < n; ++j) lanes[j % kLanes] += kDot ? x[j] * y[j] : x[j];
  return subspace::fold_lanes(lanes);
}

PAROPT_TARGET inline void reflect(double* __restrict x, const double* __restrict normal,
                                  double weight, std::size_t n) {
  const double factor = sum_in_lanes<true>(x, normal, n) * weight;
  for (std::size_t j = 0; j < n; ++j) x[j] -= factor * normal[j];
}
