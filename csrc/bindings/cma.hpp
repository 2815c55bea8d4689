// The bindings of search/cma.hpp, a part of native.cpp.
#pragma once

#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <array>
#include <cstdint>
#include <optional>

#include "population.hpp"
#include "search/cma.hpp"

namespace {

namespace cma = paropt::cma;
using Flags = Array<bool>;
using Order = Array<std::int64_t>;

// The shape of a covariance matrix or its root, which is a vector if it is diagonal.
cma::Shape shape_of(const Doubles& matrix) {
  require(matrix.ndim() >= 1, "arrays must have matching shapes");
  require_sizes(0, rows(matrix), 0);
  return {rows(matrix), matrix.ndim() == 1};
}

const double* matrix_input(const Doubles& matrix, cma::Shape shape) {
  return input(matrix, shape.n, shape.is_diagonal ? 0 : shape.n);
}

double* matrix_output(Doubles& matrix, cma::Shape shape) {
  return output(matrix, shape.n, shape.is_diagonal ? 0 : shape.n);
}

template <class T>
const T* optional_input(const std::optional<Array<T>>& array, std::size_t n) {
  return array ? input(*array, n, 0) : nullptr;
}

cma::Distribution distribution_of(const Doubles& root, const Doubles& mean, double sigma) {
  const cma::Shape shape = shape_of(root);
  return {shape, matrix_input(root, shape), input(mean, shape.n, 0), sigma};
}

cma::Ranking ranking_of(const Doubles& z, const Order& order, const Doubles& weights,
                        std::size_t n) {
  const std::size_t m = rows(z), count = rows(order);
  const std::int64_t* places = input(order, count, 0);
  for (std::size_t i = 0; i < count; ++i) {
    require(static_cast<std::size_t>(places[i]) < m, "index is out of range");
  }
  return {input(z, m, n), places, input(weights, count, 0), count};
}

cma::State state_of(cma::Shape shape, Doubles& mean, Doubles& path, Doubles& path_sigma,
                    Doubles& covariance) {
  return {output(mean, shape.n, 0), output(path, shape.n, 0), output(path_sigma, shape.n, 0),
          matrix_output(covariance, shape)};
}

void cma_factor(const Doubles& covariance, Doubles& root) {
  const cma::Shape shape = shape_of(covariance);
  const double* in = matrix_input(covariance, shape);
  double* out = matrix_output(root, shape);
  unlocked([=] { cma::factor(shape, in, out); });
}

void cma_sample(const Doubles& root, const Doubles& mean, double sigma, const Doubles& lower,
                const Doubles& upper, Doubles& z, Doubles& x, const std::optional<Flags>& is_wide,
                std::optional<Flags> is_reflected) {
  const cma::Distribution from = distribution_of(root, mean, sigma);
  const std::size_t m = rows(z), n = from.shape.n;
  const paropt::Box box{input(lower, n, 0), input(upper, n, 0), n};
  double *normals = output(z, m, n), *out = output(x, m, n);
  const bool* wide = optional_input(is_wide, n);
  bool* reflected = is_reflected ? output(*is_reflected, m, 0) : nullptr;
  unlocked([=] { cma::sample(from, box, wide, m, normals, out, reflected); });
}

void cma_normals(const Doubles& root, const Doubles& mean, double sigma, const Doubles& lower,
                 const Doubles& upper, const Doubles& x, Doubles& z, Doubles& lengths) {
  const cma::Distribution of = distribution_of(root, mean, sigma);
  const std::size_t m = rows(x), n = of.shape.n;
  const paropt::Box box{input(lower, n, 0), input(upper, n, 0), n};
  const double* in = input(x, m, n);
  double *normals = output(z, m, n), *out = output(lengths, m, 0);
  unlocked([=] { cma::normals_of(of, box, in, m, normals, out); });
}

double cma_update(const Doubles& z, const Order& order, const Doubles& weights,
                  const std::optional<Flags>& is_spared, std::array<double, 5> rates, double sigma,
                  double max_length, const Doubles& root, Doubles& mean, Doubles& path,
                  Doubles& path_sigma, Doubles& covariance) {
  const cma::Shape shape = shape_of(root);
  const cma::Ranking ranking = ranking_of(z, order, weights, shape.n);
  const bool* spared = optional_input(is_spared, rows(z));
  const cma::Rates r{rates[0], rates[1], rates[2], rates[3], rates[4]};
  const double* u = matrix_input(root, shape);
  const cma::State state = state_of(shape, mean, path, path_sigma, covariance);
  return unlocked(
      [=] { return cma::update(shape, ranking, spared, r, sigma, max_length, u, state); });
}

void cma_diagonal_step(const Doubles& z, const Order& order, const Doubles& weights, double rate,
                       const Doubles& covariance, const Doubles& root, Doubles& logarithms) {
  const std::size_t n = shape_of(root).n;
  const cma::Ranking ranking = ranking_of(z, order, weights, n);
  const double *c = input(covariance, n, n), *u = input(root, n, n);
  double* out = output(logarithms, n, 0);
  unlocked([=] { cma::diagonal_step(n, ranking, rate, c, u, out); });
}

void cma_fit_to_box(double sigma, Doubles& scale, const std::optional<Doubles>& min_deviation,
                    std::array<double, 2> widths, Doubles& mean, Doubles& path, Doubles& path_sigma,
                    Doubles& covariance, Flags& is_wide) {
  const cma::Shape shape = shape_of(covariance);
  double* factors = output(scale, shape.n, 0);
  const double* least = optional_input(min_deviation, shape.n);
  const cma::State state = state_of(shape, mean, path, path_sigma, covariance);
  bool* wide = output(is_wide, shape.n, 0);
  unlocked(
      [=] { cma::fit_to_box(shape, sigma, factors, least, {widths[0], widths[1]}, state, wide); });
}

double cma_extent(const Doubles& root, const Doubles& mean, double sigma, const Doubles& covariance,
                  const Doubles& path, const std::optional<Flags>& is_counted,
                  bool of_correlations) {
  const cma::Distribution of = distribution_of(root, mean, sigma);
  return cma::extent(of, matrix_input(covariance, of.shape), input(path, of.shape.n, 0),
                     optional_input(is_counted, of.shape.n), of_correlations);
}

void define_cma(py::module_& m) {
  const auto array = [](const char* name) { return py::arg(name).noconvert(); };
  m.def("cma_factor", &cma_factor, array("covariance"), array("root"));
  m.def("cma_sample", &cma_sample, array("root"), array("mean"), py::arg("sigma"), array("lower"),
        array("upper"), array("z"), array("x"), array("is_wide"), array("is_reflected"));
  m.def("cma_normals", &cma_normals, array("root"), array("mean"), py::arg("sigma"), array("lower"),
        array("upper"), array("x"), array("z"), array("lengths"));
  m.def("cma_update", &cma_update, array("z"), array("order"), array("weights"), array("is_spared"),
        py::arg("rates"), py::arg("sigma"), py::arg("max_length"), array("root"), array("mean"),
        array("path"), array("path_sigma"), array("covariance"));
  m.def("cma_diagonal_step", &cma_diagonal_step, array("z"), array("order"), array("weights"),
        py::arg("rate"), array("covariance"), array("root"), array("logarithms"));
  m.def("cma_fit_to_box", &cma_fit_to_box, py::arg("sigma"), array("scale"), array("min_deviation"),
        py::arg("widths"), array("mean"), array("path"), array("path_sigma"), array("covariance"),
        array("is_wide"));
  m.def("cma_extent", &cma_extent, array("root"), array("mean"), py::arg("sigma"),
        array("covariance"), array("path"), array("is_counted"), py::arg("of_correlations"));
}

}  // namespace
