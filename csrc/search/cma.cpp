#include "search/cma.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>
#include <vector>

#include "base/common.hpp"

namespace paropt {
namespace {

// The sum of factors[k] times row k, for count rows of n columns.
struct Combination {
  const double *factors, *rows;
  std::size_t count, n;
  bool is_triangular;  // the rows are a square with zeros below the diagonal, which may be skipped
};

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "search/cma_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::cma {
namespace {

constexpr std::size_t kBlock = 32;  // steps that join a full matrix in one pass over it

void add(const Combination& sum, std::size_t begin, double* out) {
  PAROPT_DISPATCH_BY_LENGTH(sum.count * sum.n, add_rows(sum, begin, out));
}

double squared_length(const double* v, std::size_t n) {
  double sum = 0;
  for (std::size_t j = 0; j < n; ++j) sum += v[j] * v[j];
  return sum;
}

// The signed distance from the nearest even number. Its magnitude is u, reflected into [0, 1].
double folded(double u) { return u - 2 * std::nearbyint(u / 2); }

bool is_outside(double u) { return u < 0 || u > 1; }

// y = z U, equation 39.
void step_of(Shape shape, const double* root, const double* z, double* y) {
  if (shape.is_diagonal) {
    for (std::size_t j = 0; j < shape.n; ++j) y[j] = z[j] * root[j];
    return;
  }
  std::fill_n(y, shape.n, 0.0);
  add({z, root, shape.n, shape.n, true}, 0, y);
}

// Turn a point of the cube into its limited normal vector; return the length before the limit.
double to_normal(const Distribution& of, double* z) {
  const std::size_t n = of.shape.n;
  for (std::size_t j = 0; j < n; ++j) z[j] = (z[j] - of.mean[j]) / of.sigma;
  for (std::size_t k = 0; k < n; ++k) {
    const double solved = z[k] /= of.root[of.shape.diagonal(k)];
    if (of.shape.is_diagonal) continue;
    for (std::size_t j = k + 1; j < n; ++j) z[j] -= solved * of.root[k * n + j];
  }
  const auto size = static_cast<double>(n);
  const double length = std::sqrt(squared_length(z, n));
  const double longest = std::sqrt(size) + 2 * size / (size + 2);
  if (length > longest) {
    for (std::size_t j = 0; j < n; ++j) z[j] *= longest / length;
  }
  return length;
}

// Add the outer products of count steps, each times its weight, to the upper triangle.
void add_products(Shape shape, const double* steps, const double* weights, std::size_t count,
                  double* covariance) {
  const std::size_t n = shape.n;
  if (shape.is_diagonal) {
    for (std::size_t k = 0; k < count; ++k, steps += n) {
      for (std::size_t j = 0; j < n; ++j) covariance[j] += weights[k] * steps[j] * steps[j];
    }
    return;
  }
  double factors[kBlock];
  for (std::size_t i = 0; i < n; ++i) {
    for (std::size_t k = 0; k < count; ++k) factors[k] = weights[k] * steps[k * n + i];
    add({factors, steps, count, n, false}, i, covariance + i * n);
  }
}

// The rank-mu update, with the negative weights of equation 46.
void add_samples(Shape shape, const Ranking& ranking, double c_mu, const double* root,
                 double* covariance) {
  const std::size_t n = shape.n, block = shape.is_diagonal ? 1 : kBlock;
  std::vector<double> steps(std::min(block, ranking.count) * n);
  double weights[kBlock];
  std::size_t held = 0;
  for (std::size_t i = 0; i < ranking.count; ++i) {
    double weight = ranking.weights[i];
    if (weight == 0) continue;
    const double* z = ranking.z + static_cast<std::size_t>(ranking.order[i]) * n;
    if (weight < 0) weight /= std::max(squared_length(z, n) / static_cast<double>(n), 1e-300);
    step_of(shape, root, z, steps.data() + held * n);
    weights[held++] = c_mu * weight;
    if (held == block)
      add_products(shape, steps.data(), weights, std::exchange(held, 0), covariance);
  }
  add_products(shape, steps.data(), weights, held, covariance);
}

void mirror_upper_triangle(std::size_t n, double* matrix) {
  for (std::size_t i = 1; i < n; ++i) {
    for (std::size_t j = 0; j < i; ++j) matrix[i * n + j] = matrix[j * n + i];
  }
}

}  // namespace

void factor(Shape shape, const double* covariance, double* root) {
  const std::size_t n = shape.n;
  if (shape.is_diagonal) {
    for (std::size_t j = 0; j < n; ++j) root[j] = covariance[j] > 0 ? std::sqrt(covariance[j]) : 0;
    return;
  }
  std::vector<double> factors(n);
  for (std::size_t i = 0; i < n; ++i) {
    double* row = root + i * n;
    std::copy(covariance + i * n + i, covariance + i * n + n, row + i);
    for (std::size_t k = 0; k < i; ++k) factors[k] = -root[k * n + i];
    add({factors.data(), root, i, n, false}, i, row);
    const bool is_positive = row[i] > 0;
    std::fill_n(row, is_positive ? i : n, 0.0);
    if (!is_positive) continue;
    const double pivot = std::sqrt(row[i]);
    for (std::size_t j = i; j < n; ++j) row[j] /= pivot;
  }
}

void sample(const Distribution& from, const Box& box, const bool* is_wide, std::size_t m, double* z,
            double* x, bool* is_reflected) {
  const std::size_t n = from.shape.n;
  std::vector<double> point(n);
  for (std::size_t i = 0; i < m; ++i, z += n, x += n) {
    step_of(from.shape, from.root, z, point.data());
    bool has_moved = false;
    for (std::size_t j = 0; j < n; ++j) {
      double u = point[j] = point[j] * from.sigma + from.mean[j];  // equation 40
      if (is_outside(u)) {
        u = std::abs(folded(u));
        if (is_wide && is_wide[j]) point[j] = u, has_moved = true;
      }
      x[j] = std::min(u * (box.upper[j] - box.lower[j]) + box.lower[j], box.upper[j]);
    }
    if (is_reflected) is_reflected[i] = has_moved;
    if (!has_moved) continue;
    std::copy(point.begin(), point.end(), z);
    to_normal(from, z);
  }
}

void normals_of(const Distribution& of, const Box& box, const double* x, std::size_t m, double* z,
                double* lengths) {
  const std::size_t n = of.shape.n;
  for (std::size_t i = 0; i < m; ++i, z += n, x += n) {
    for (std::size_t j = 0; j < n; ++j)
      z[j] = (x[j] - box.lower[j]) / (box.upper[j] - box.lower[j]);
    lengths[i] = to_normal(of, z);
  }
}

double update(Shape shape, const Ranking& ranking, const bool* is_spared, const Rates& rates,
              double sigma, double max_length, const double* root, const State& state) {
  const std::size_t n = shape.n;
  std::vector<double> weights(ranking.weights, ranking.weights + ranking.count), middle(n), step(n);
  double weight_sum = 0;
  for (std::size_t i = 0; i < ranking.count; ++i) {
    const auto row = static_cast<std::size_t>(ranking.order[i]);
    if (weights[i] < 0 && is_spared && is_spared[row]) weights[i] = 0;
    if (weights[i] > 0) add({&weights[i], ranking.z + row * n, 1, n, false}, 0, middle.data());
    weight_sum += weights[i];
  }
  step_of(shape, root, middle.data(), step.data());  // equation 41

  const double gain_sigma = std::sqrt(rates.c_sigma * (2 - rates.c_sigma) * rates.mu_eff);
  for (std::size_t j = 0; j < n; ++j) {
    state.mean[j] += sigma * step[j];                                                          // 42
    state.path_sigma[j] = (1 - rates.c_sigma) * state.path_sigma[j] + gain_sigma * middle[j];  // 43
  }
  const double length = std::sqrt(squared_length(state.path_sigma, n));
  const double variance = rates.c_c * (2 - rates.c_c);
  const bool is_stalled = !(length < max_length);
  const double gain = is_stalled ? 0 : std::sqrt(variance * rates.mu_eff);
  for (std::size_t j = 0; j < n; ++j) {
    state.path[j] = (1 - rates.c_c) * state.path[j] + gain * step[j];  // 45
  }

  const double missing = is_stalled ? variance : 0;
  const double decay = 1 + rates.c_1 * missing - rates.c_1 - rates.c_mu * weight_sum;  // 47
  for (std::size_t j = 0; j <= shape.diagonal(n - 1); ++j) state.covariance[j] *= decay;
  add_products(shape, state.path, &rates.c_1, 1, state.covariance);
  const Ranking spared{ranking.z, ranking.order, weights.data(), ranking.count};
  add_samples(shape, spared, rates.c_mu, root, state.covariance);
  if (!shape.is_diagonal) mirror_upper_triangle(n, state.covariance);
  return length;
}

void diagonal_step(std::size_t n, const Ranking& ranking, double rate, const double* covariance,
                   const double* root, double* logarithms) {
  double negative_sum = 0, ratio = 0;  // the ratio is 1 without correlations
  for (std::size_t i = 0; i < ranking.count; ++i) negative_sum -= std::min(ranking.weights[i], 0.0);
  std::fill_n(logarithms, n, 0.0);
  for (std::size_t i = 0; i < ranking.count; ++i) {
    const double weight = ranking.weights[i] / (ranking.weights[i] < 0 ? negative_sum : 1);
    const double* z = ranking.z + static_cast<std::size_t>(ranking.order[i]) * n;
    for (std::size_t j = 0; j < n; ++j) logarithms[j] += weight * (z[j] * z[j] - 1);
  }
  for (std::size_t j = 0; j < n * n; j += n + 1) {
    ratio = std::fmax(ratio, std::sqrt(covariance[j]) / root[j]);
  }
  const double damping = std::max(1.0, 2 * ratio * ratio - 1.5);
  for (std::size_t j = 0; j < n; ++j) logarithms[j] *= rate / (2 * damping);
}

void fit_to_box(Shape shape, double sigma, double* scale, const double* min_deviation,
                Widths widths, const State& state, bool* is_wide) {
  const std::size_t n = shape.n;
  const auto deviation = [&](std::size_t j) {
    return sigma * std::sqrt(state.covariance[shape.diagonal(j)]);
  };
  for (std::size_t j = 0; j < n; ++j) {
    if (min_deviation) scale[j] = std::fmax(scale[j], min_deviation[j] / deviation(j));
    if (!is_outside(state.mean[j])) continue;
    const double distance = folded(state.mean[j]);
    state.mean[j] = std::abs(distance);
    if (!(distance < 0)) continue;
    for (double* mirrored : {scale, state.path, state.path_sigma}) mirrored[j] = -mirrored[j];
  }
  for (std::size_t i = 0; i < n; ++i) {
    if (shape.is_diagonal) {
      state.covariance[i] *= scale[i] * scale[i];
    } else {
      for (std::size_t j = 0; j < n; ++j) state.covariance[i * n + j] *= scale[i] * scale[j];
    }
    is_wide[i] = deviation(i) > (is_wide[i] ? widths.narrow : widths.wide);
  }
}

double extent(const Distribution& of, const double* covariance, const double* path,
              const bool* is_counted, bool of_correlations) {
  constexpr double kCollapsed = std::numeric_limits<double>::quiet_NaN();
  double longest = 0, least_edge = std::numeric_limits<double>::infinity(), greatest_edge = 0;
  for (std::size_t j = 0; j < of.shape.n; ++j) {
    const double spread = std::sqrt(covariance[of.shape.diagonal(j)]);
    const double edge = of.root[of.shape.diagonal(j)] / (of_correlations ? spread : 1);
    if (!(edge > 0) || of.mean[j] == of.mean[j] + 0.2 * of.sigma * spread) return kCollapsed;
    least_edge = std::min(least_edge, edge);
    greatest_edge = std::max(greatest_edge, edge);
    if (!is_counted || is_counted[j]) longest = std::max({longest, spread, std::abs(path[j])});
  }
  return least_edge > 1e-7 * greatest_edge ? of.sigma * longest : kCollapsed;
}

}  // namespace paropt::cma
