// Checks and copies for lists of many small arrays, where a loop in Python would take longer than
// their all-reduce. See paropt_hpc/averaging/packing.py.
#pragma once

#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <utility>
#include <vector>

// Whether it is a plain NumPy array, aligned and in C order, with the shape and dtype of `model`.
inline bool is_like(pybind11::handle array, pybind11::handle model, bool writable) {
  using Api = pybind11::detail::npy_api;
  const int flags = Api::NPY_ARRAY_C_CONTIGUOUS_ | Api::NPY_ARRAY_ALIGNED_ |
                    (writable ? Api::NPY_ARRAY_WRITEABLE_ : 0);
  const PyTypeObject* const plain = Api::get().PyArray_Type_;
  if (Py_TYPE(array.ptr()) != plain || Py_TYPE(model.ptr()) != plain) return false;
  const auto a = pybind11::reinterpret_borrow<pybind11::array>(array);
  const auto b = pybind11::reinterpret_borrow<pybind11::array>(model);
  return (a.flags() & flags) == flags &&
         Api::get().PyArray_EquivTypes_(a.dtype().ptr(), b.dtype().ptr()) &&
         std::equal(a.shape(), a.shape() + a.ndim(), b.shape(), b.shape() + b.ndim());
}

inline bool are_like(const pybind11::list& arrays, const pybind11::list& models, bool writable) {
  return std::equal(arrays.begin(), arrays.end(), models.begin(), models.end(),
                    [=](auto array, auto model) { return is_like(array, model, writable); });
}

// Whether no two of these contiguous arrays overlap, except that a target may be its own source.
inline bool are_apart(const std::vector<pybind11::array>& sources,
                      const std::vector<pybind11::array>& targets) {
  if (sources.size() != targets.size()) return false;
  const auto span_of = [](const pybind11::array& array) {
    const auto begin = reinterpret_cast<std::uintptr_t>(array.data());
    return std::pair<std::uintptr_t, std::uintptr_t>(begin, begin + array.nbytes());
  };
  std::vector<std::pair<std::uintptr_t, std::uintptr_t>> spans;
  spans.reserve(2 * sources.size());
  for (std::size_t i = 0; i < sources.size(); ++i) {
    spans.push_back(span_of(sources[i]));
    if (const auto target = span_of(targets[i]); target != spans.back()) spans.push_back(target);
  }
  std::sort(spans.begin(), spans.end());
  const auto overlap = [](const auto& low, const auto& high) { return low.second > high.first; };
  return std::adjacent_find(spans.begin(), spans.end(), overlap) == spans.end();
}

// Copy each array of floats to its target and return true, or do nothing unless they are alike.
inline bool try_copy_arrays(const pybind11::list& sources, const pybind11::list& targets) {
  if (!are_like(sources, targets, false) || !are_like(targets, sources, true)) return false;
  struct Copy {
    pybind11::array source, target;
    std::size_t bytes;
  };
  std::vector<Copy> copies;
  copies.reserve(sources.size());
  for (std::size_t i = 0, count = sources.size(); i < count; ++i) {
    const auto source = pybind11::reinterpret_borrow<pybind11::array>(sources[i]);
    if (source.dtype().kind() != 'f') return false;
    const auto bytes = static_cast<std::size_t>(source.nbytes());
    copies.push_back({source, pybind11::reinterpret_borrow<pybind11::array>(targets[i]), bytes});
  }
  const pybind11::gil_scoped_release release;
  for (Copy& copy : copies)
    std::memmove(copy.target.mutable_data(), copy.source.data(), copy.bytes);
  return true;
}
