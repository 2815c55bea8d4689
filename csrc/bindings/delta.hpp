// The bindings of kernels/quantization/delta.hpp, a part of native.cpp.
#pragma once

#include <pybind11/stl.h>

#include <tuple>

#include "array_list.hpp"
#include "kernels/quantization/delta.hpp"

namespace paropt::delta::bindings {

namespace py = pybind11;

// The messages, the other copies, the own copy and its position.
using GivenSenders = std::tuple<py::array, py::array, py::array, std::size_t>;

// Call f with a zero of the type of a copy.
template <class F>
auto with_precision(const py::array& copy, F f) {
  require(copy.dtype().kind() == 'f', "a copy must be float32 or float64");
  return copy.itemsize() == sizeof(float) ? f(float{}) : f(double{});
}

inline std::size_t rows_in(const py::array& square) { return square.size() / kRow; }

template <class T>
Encoder<T> encoder_of(py::array copy, py::array error, py::array square, py::array out,
                      py::array new_error, bool keeps_errors) {
  const std::size_t rows = rows_in(square);
  return {entries<const T>(copy, rows * kRow),
          entries<const Half<T>>(error, rows * kRow),
          entries<const std::uint16_t>(square, rows * kRow),
          entries<std::uint8_t>(out, rows * Format<T>::kBytes),
          entries<Half<T>>(new_error, rows * kRow),
          keeps_errors};
}

template <class T>
Senders<T> senders_of(const GivenSenders& given, std::size_t rows) {
  const auto& [messages, others, own, position] = given;
  require(rows > 0, "there must be a row");
  const std::size_t count = 1 + others.size() / (rows * kRow);
  require(position < count, "the position must be that of a message");
  return {entries<const std::uint8_t>(messages, count * rows * Format<T>::kBytes),
          count,
          entries<const T>(others, (count - 1) * rows * kRow),
          entries<const T>(own, rows * kRow),
          position,
          rows};
}

// Of the part of a vector that begins at `first`, and has the rows of the square.
inline std::size_t length_of(const array_list::Vector& vector, std::size_t first,
                             const py::array& square) {
  const std::size_t rest = vector->size() - std::min(first, vector->size());
  const std::size_t n = std::min<std::size_t>(rest, square.size());
  require(ceil_div(n, kRow) == rows_in(square), "the vector must cover the state");
  return n;
}

inline void encode_arrays(py::handle source, py::array copy, py::array error, py::array square,
                          py::array out, py::array new_error, std::size_t first,
                          bool keeps_errors) {
  with_precision(copy, [&](auto zero) {
    using T = decltype(zero);
    const auto encoder = encoder_of<T>(copy, error, square, out, new_error, keeps_errors);
    const array_list::Vector vector(source, false, sizeof(T));
    const std::size_t n = length_of(vector, first, square);
    unlocked([&] { encode(Segmented<const T>(vector->pieces).from(first), n, encoder); });
  });
}

inline void combine_arrays(const GivenSenders& from, py::array copy, py::array error,
                           py::array square, py::array out, py::array new_error,
                           bool keeps_errors) {
  with_precision(copy, [&](auto zero) {
    using T = decltype(zero);
    const auto encoder = encoder_of<T>(copy, error, square, out, new_error, keeps_errors);
    const auto senders = senders_of<T>(from, rows_in(square));
    unlocked([&] { combine(senders, senders.rows, encoder); });
  });
}

inline double decode_arrays(const GivenSenders& from, py::array square, float rate, float surge,
                            py::array new_square, py::handle target, std::size_t first) {
  return with_precision(std::get<2>(from), [&](auto zero) -> double {
    using T = decltype(zero);
    const std::size_t rows = rows_in(square);
    const auto senders = senders_of<T>(from, rows);
    const Squares squares = {entries<const std::uint16_t>(square, rows * kRow),
                             entries<std::uint16_t>(new_square, rows * kRow),
                             {rate, surge}};
    const array_list::Vector vector(target, true, sizeof(T));
    const Segmented<T> mean = Segmented<T>(vector->pieces).from(first);
    const std::size_t n = length_of(vector, first, square);
    return unlocked([&] { return decode(senders, squares, mean, n); });
  });
}

inline void apply_arrays(py::array message, py::array square, py::array copy) {
  with_precision(copy, [&](auto zero) {
    using T = decltype(zero);
    const std::size_t rows = rows_in(square);
    const Change<T> change = {entries<const std::uint8_t>(message, rows * Format<T>::kBytes),
                              entries<T>(copy, rows * kRow)};
    const Late<T> late = {&change, 1, entries<const std::uint16_t>(square, rows * kRow)};
    unlocked([&] { apply(late, rows); });
  });
}

inline py::array energies_of(const Array<double>& samples, const Array<std::int64_t>& arrays,
                             std::size_t count, double extra) {
  require(samples.ndim() == 2 && samples.shape(1) == arrays.size(), "expected a row for each step");
  const auto is_known = [count](std::int64_t one) { return static_cast<std::size_t>(one) < count; };
  require(std::all_of(arrays.data(), arrays.data() + arrays.size(), is_known), "an unknown array");
  Array<double> found(2 * count + 1);
  double* const sums = found.mutable_data();
  std::fill_n(sums, 2 * count, 0);
  add_energies(samples.data(), samples.shape(0), arrays.size(), arrays.data(), sums, sums + count);
  sums[2 * count] = extra;
  return found;
}

inline void define(py::module_& m) {
  const py::arg given;
  const auto first = py::arg("first") = 0;
  const auto keeps_errors = py::arg("keeps_errors") = false;
  m.def("delta_encode", &encode_arrays, given, given, given, given, given, given, first,
        keeps_errors);
  m.def("delta_combine", &combine_arrays, given, given, given, given, given, given, keeps_errors);
  m.def("delta_decode", &decode_arrays, given, given, given, given, given, given, first);
  m.def("delta_energies", &energies_of);
  m.def("delta_apply", &apply_arrays);
}

}  // namespace paropt::delta::bindings
