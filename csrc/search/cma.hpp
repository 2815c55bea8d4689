// The normal distribution of CMA-ES: its samples, its update, and the signs that it has collapsed.
//
// Equation numbers are those of N. Hansen, "The CMA evolution strategy: a tutorial", 2016. The
// distribution lives in the unit cube. A standard normal vector z has the *step* y = z U, where the
// *root* U is the upper Cholesky factor of the covariance matrix, and the *sample* mean + sigma y.
// Its *row* is the sample, reflected into the cube and scaled to the box.
//
// Every sum has a fixed order, so all instruction sets give the same bits. Matrices are contiguous,
// and buffers do not overlap.
#pragma once

#include <cstddef>
#include <cstdint>

#include "search/population.hpp"

namespace paropt::cma {

// A diagonal covariance matrix and its root are stored as n numbers, full ones as n x n.
struct Shape {
  std::size_t n;
  bool is_diagonal;

  std::size_t diagonal(std::size_t j) const { return is_diagonal ? j : j * n + j; }
};

// Compute the root. A pivot that is not positive leaves a row of zeros, which extent() detects.
void factor(Shape shape, const double* covariance, double* root);

struct Distribution {
  Shape shape;
  const double *root, *mean;
  double sigma;
};

// Write the rows x of m normal vectors z. If a sample is outside the cube in a column that is_wide,
// it is_reflected, and its z becomes that of the point which is reflected in those columns, limited
// as by normals_of(). Both arrays of flags may be null.
void sample(const Distribution& from, const Box& box, const bool* is_wide, std::size_t m, double* z,
            double* x, bool* is_reflected);

// Write the normal vectors z of m rows x, limited to a usual length, and their lengths before that.
// N. Hansen, "Injecting external solutions into CMA-ES", arXiv:1110.4181, 2011.
void normals_of(const Distribution& of, const Box& box, const double* x, std::size_t m, double* z,
                double* lengths);

// Normal vectors by rank: row order[i] of z has weights[i], for i < count.
struct Ranking {
  const double* z;
  const std::int64_t* order;
  const double* weights;
  std::size_t count;
};

struct State {
  double *mean, *path, *path_sigma, *covariance;
};

struct Rates {
  double mu_eff, c_c, c_sigma, c_1, c_mu;
};

// Update the state, and return the new length of path_sigma. From max_length on, path only decays.
// Rows of z that are flagged in is_spared, which may be null, get no negative weight.
double update(Shape shape, const Ranking& ranking, const bool* is_spared, const Rates& rates,
              double sigma, double max_length, const double* root, const State& state);

// Write the logarithms of the n factors by which the standard deviations of a full matrix should
// change, from how far the best samples went. Correlations damp the rate. Y. Akimoto and N. Hansen,
// "Diagonal acceleration for covariance matrix adaptation evolution strategies", 2020.
void diagonal_step(std::size_t n, const Ranking& ranking, double rate, const double* covariance,
                   const double* root, double* logarithms);

// Standard deviations at which a column becomes narrow, and wide again.
struct Widths {
  double narrow, wide;
};

// Multiply the standard deviations by scale, but keep them at min_deviation at least, which may be
// null. Replace a distribution outside the cube by its mirror image, which has the same rows. Then
// update is_wide. scale is overwritten.
void fit_to_box(Shape shape, double sigma, double* scale, const double* min_deviation,
                Widths widths, const State& state, bool* is_wide);

// Return the longest step among the columns that are flagged in is_counted, or among all if that is
// null. Return NaN if steps no longer change the mean, or if the condition exceeds 1e14: that of
// the covariance matrix, or with of_correlations that of the correlation matrix.
double extent(const Distribution& of, const double* covariance, const double* path,
              const bool* is_counted, bool of_correlations);

}  // namespace paropt::cma
