// As in native.cpp, these bindings release the GIL and check only what could crash a kernel.

#include "scaling.hpp"

#include <pybind11/stl.h>

#include "arrays.hpp"
#include "kernels/scaling.hpp"

namespace py = pybind11;
namespace scaling = paropt::scaling;

namespace {

using Arrays = std::vector<py::array>;
using Pair = std::pair<py::array, py::array>;  // for rows and for columns

// The number of matrices and their shape follow from the arrays for their rows and columns.
struct Stack {
  std::size_t count, rows, columns;

  Stack(const Arrays& gradients, const Pair& sides)
      : count(gradients.size()),
        rows(sides.first.shape(1)),
        columns(sides.second.shape(sides.second.ndim() - 1)) {}

  std::size_t size() const { return count * rows * columns; }

  scaling::Factors factors(const Pair& sides) const {
    return {entries<const float>(sides.first, count * rows),
            entries<const float>(sides.second, count * columns)};
  }

  scaling::Sums sums(const Pair& sides) const {
    const std::size_t bands = paropt::ceil_div(rows, scaling::kBand);
    return {entries<float>(sides.first, count * rows),
            entries<float>(sides.second, count * bands * columns)};
  }

  template <class T>
  scaling::Matrices<T> matrices(const Arrays& gradients) const {
    scaling::Matrices<T> found = {{}, rows, columns};
    for (const auto& one : gradients) found.entries.push_back(entries<T>(one, rows * columns));
    return found;
  }
};

void magnitudes(const Arrays& gradients, const Pair& sums) {
  const Stack stack(gradients, sums);
  const auto to = stack.sums(sums);
  with_type(gradients, [&](auto zero) {
    const auto matrices = stack.matrices<const decltype(zero)>(gradients);
    const py::gil_scoped_release release;
    scaling::magnitudes(matrices, to);
  });
}

void accumulate(py::array residual, const Pair& kept, const Arrays& gradients, const Pair& added) {
  const Stack stack(gradients, kept);
  float* sums = entries<float>(residual, stack.size());
  const auto by_old = stack.factors(kept), by_new = stack.factors(added);
  with_type(gradients, [&](auto zero) {
    const auto matrices = stack.matrices<const decltype(zero)>(gradients);
    const py::gil_scoped_release release;
    scaling::accumulate(sums, by_old, matrices, by_new);
  });
}

void scale(py::array values, const Pair& factors, const Arrays& gradients, const Pair& sums) {
  const Stack stack(gradients, factors);
  const float* from = entries<const float>(values, stack.size());
  const auto by = stack.factors(factors);
  const auto to = stack.sums(sums);
  with_type(gradients, [&](auto zero) {
    const auto matrices = stack.matrices<decltype(zero)>(gradients);
    const py::gil_scoped_release release;
    scaling::scale(from, by, matrices, to);
  });
}

}  // namespace

void define_scaling(py::module_& m) {
  m.def("scaling_magnitudes", &magnitudes);
  m.def("scaling_accumulate", &accumulate);
  m.def("scaling_scale", &scale);
}
