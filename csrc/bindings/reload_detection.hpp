// The bindings of kernels/quantization/reload_detection.hpp, a part of native.cpp.
#pragma once

#include <algorithm>

#include "array_list.hpp"
#include "kernels/quantization/reload_detection.hpp"

namespace paropt::reload_detection::bindings {

namespace py = pybind11;

inline Step step_of(const array_list::Vector& vector, const py::array& places,
                    const py::array& records, std::size_t number) {
  const std::size_t groups = places.size() / kGroup;
  const std::size_t length = record_length(groups);
  const std::size_t count = records.size() / length;
  require(count >= 2, "expected at least two records");
  const auto* const first = entries<const std::int64_t>(places, groups * kGroup);
  const auto is_inside = [n = vector->size()](std::uint64_t place) { return place < n; };
  require(std::all_of(first, first + groups * kGroup, is_inside), "a place is outside the vector");
  double* const all = entries<double>(records, count * length);
  return {*vector, first, groups, all + number % count * length,
          all + (number + 1) % count * length};
}

// These take microseconds, so they keep the GIL.
inline bool check_source_for_reload(py::handle source, const py::array& places,
                                    const py::array& records, std::size_t number, double weight,
                                    bool is_alone) {
  const array_list::Vector vector(source, false);
  return read_source(step_of(vector, places, records, number), weight, is_alone);
}

inline bool check_mean_for_reload(py::handle mean, const py::array& places,
                                  const py::array& records, std::size_t number,
                                  const py::array& kinds) {
  const array_list::Vector vector(mean, false);
  const Step step = step_of(vector, places, records, number);
  return read_mean(step, entries<const std::uint8_t>(kinds, step.groups));
}

inline void define(py::module_& m) {
  m.def("check_source_for_reload", &check_source_for_reload);
  m.def("check_mean_for_reload", &check_mean_for_reload);
}

}  // namespace paropt::reload_detection::bindings
