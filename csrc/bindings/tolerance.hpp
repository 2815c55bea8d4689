// Bindings of the codec of the all-reduce with a tolerance. The collective calls it through the
// table; the two functions are for comparisons with the reference, and for benchmarks.
#pragma once

#include <pybind11/stl.h>

#include "bindings/arrays.hpp"
#include "kernels/tolerance/tolerance.hpp"

namespace paropt::tolerance::bindings {

namespace py = pybind11;

inline std::size_t message_bytes(std::size_t n, int width) {
  require(n % kBlock == 0, "the numbers must be whole blocks of 128");
  require(kMinWidth <= width && width <= kMaxWidth, "a width must be from 4 to 32");
  return n / kBlock * record_bytes(width);
}

template <class T>
void encode(Array<T> own, std::optional<py::array> arrived, std::tuple<int, int, double, int> given,
            py::array message) {
  const Hop hop = std::apply([](auto... fields) { return Hop{fields...}; }, given);
  const std::size_t n = own.size();
  const T* const numbers = entries<const T>(own, n);
  const auto* const earlier =
      entries<const std::uint8_t>(arrived, arrived ? message_bytes(n, hop.arrived_width) : 0);
  auto* const records = entries<std::uint8_t>(message, message_bytes(n, hop.width));
  const py::gil_scoped_release release;
  std::get<Codec<T>>(kernels()).encode(numbers, earlier, n / kBlock, hop, records);
}

template <class T>
void decode(py::array message, int width, Array<T> out) {
  const std::size_t n = out.size();
  const auto* const records = entries<const std::uint8_t>(message, message_bytes(n, width));
  T* const numbers = entries<T>(out, n);
  const py::gil_scoped_release release;
  std::get<Codec<T>>(kernels()).decode(records, n / kBlock, width, numbers);
}

inline void define(py::module_& m) {
  const py::arg given = py::arg().noconvert();
  m.def("tolerance_encode", &encode<float>, given, given, py::arg(), given);
  m.def("tolerance_encode", &encode<double>, given, given, py::arg(), given);
  m.def("tolerance_decode", &decode<float>, given, given, given);
  m.def("tolerance_decode", &decode<double>, given, given, given);
  m.def("tolerance_kernels", [] { return py::capsule(&kernels(), kKernelsName); });
}

}  // namespace paropt::tolerance::bindings
