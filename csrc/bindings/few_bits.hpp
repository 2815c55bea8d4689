// The bindings of kernels/quantization/few_bits.hpp, a part of native.cpp.
#pragma once

#include <pybind11/stl.h>

#include "array_list.hpp"
#include "kernels/gossip/gossip.hpp"
#include "kernels/quantization/few_bits.hpp"
#include "tracking_state.hpp"

namespace py = pybind11;
namespace few_bits = paropt::few_bits;

namespace {

using Residual = std::optional<py::array>;

std::size_t rows_of(const py::array& square) { return square.size() / few_bits::kRow; }

template <class T>
T* state_of(const std::optional<py::array>& array, std::size_t rows) {
  return entries<T>(array, rows * few_bits::kRow);
}

few_bits::Messages messages_of(const py::array& array, std::size_t rows, int bits) {
  const std::size_t each = rows * few_bits::record_bytes(bits);
  const std::size_t count = each == 0 ? 0 : array.size() / each;
  if (count == 0) throw py::value_error("there must be a message");
  return {entries<const std::uint8_t>(array, count * each), count};
}

// Call f(pieces, a number of their type, n) for a list of NumPy vectors, or for an ArrayList.
template <class F>
void with_gradient(py::handle gradient, std::size_t rows, bool writable, F f) {
  const auto call = [&](const paropt::Pieces& pieces, auto zero) {
    const std::size_t n = pieces.bytes() / sizeof zero;
    require(paropt::ceil_div(n, few_bits::kRow) == rows, "the gradient must cover the state");
    unlocked([&] { f(pieces, zero, n); });
  };
  if (!PyList_Check(gradient.ptr()) && !PyTuple_Check(gradient.ptr())) {
    const paropt::array_list::Vector vector(gradient, writable);
    return vector->item == sizeof(float) ? call(vector->pieces, float{})
                                         : call(vector->pieces, double{});
  }
  const auto arrays = gradient.cast<Arrays>();
  const auto of_arrays = [&](auto zero) {
    paropt::Pieces pieces;
    for (const auto& one : arrays) {
      require(!writable || one.writeable(), "the gradient must be writable");
      pieces.append(entries<const decltype(zero)>(one, one.size()), one.nbytes());
    }
    require(pieces.bytes() / sizeof zero <= rows * few_bits::kRow, "the gradient is too long");
    call(pieces, zero);
  };
  const bool are_doubles = !arrays.empty() && arrays[0].itemsize() == sizeof(double);
  are_doubles ? of_arrays(double{}) : with_type(arrays, of_arrays);
}

void encode(py::handle gradient, Residual residual, py::array square, int bits, py::array out) {
  const std::size_t rows = rows_of(square);
  auto* errors = state_of<std::uint16_t>(residual, rows);
  const auto* squares = state_of<const std::uint16_t>(square, rows);
  auto* bytes = entries<std::uint8_t>(out, rows * few_bits::record_bytes(bits));
  with_gradient(gradient, rows, false, [&](const auto& pieces, auto zero, std::size_t n) {
    const paropt::Segmented<const decltype(zero)> whole(pieces);
    few_bits::encode(whole, n, errors, squares, bits, bytes);
  });
}

void combine(py::array arrived, Residual residual, py::array square, int bits, py::array out) {
  const std::size_t rows = rows_of(square);
  const auto messages = messages_of(arrived, rows, bits);
  auto* errors = state_of<std::uint16_t>(residual, rows);
  const auto* squares = state_of<const std::uint16_t>(square, rows);
  auto* bytes = entries<std::uint8_t>(out, rows * few_bits::record_bytes(bits));
  const py::gil_scoped_release release;
  few_bits::combine(messages, errors, squares, rows, bits, bytes);
}

// For float32 and float64, returns the magnitude whose key the kernel returns.
double decode(py::array arrived, py::array square, int bits, float rate, py::handle gradient,
              float surge) {
  const std::size_t rows = rows_of(square);
  const auto messages = messages_of(arrived, rows, bits);
  auto* squares = state_of<std::uint16_t>(square, rows);
  double peak = INFINITY;
  with_gradient(gradient, rows, true, [&](const auto& pieces, auto zero, std::size_t n) {
    using T = decltype(zero);
    const paropt::Segmented<T> whole(pieces);
    [[maybe_unused]] const auto key =
        few_bits::decode(messages, squares, bits, {rate, surge}, whole, n);
    if constexpr (std::is_floating_point_v<T>) peak = few_bits::magnitude_of<T>(key);
  });
  return peak;
}

std::size_t message_bytes(std::size_t n, int bits) {
  return paropt::ceil_div(n, few_bits::kRow) * few_bits::record_bytes(bits);
}

template <class T>
void gossip_extrapolate(py::array_t<T> params, py::array velocity, T momentum) {
  const std::size_t n = params.size();
  T *to = entries<T>(params, n), *moves = entries<T>(velocity, n);
  const py::gil_scoped_release release;
  paropt::gossip::extrapolate(to, moves, n, momentum);
}

template <class T>
std::size_t gossip_publish(py::array_t<T> params, py::array copy, T share, int bits,
                           py::array message, std::optional<py::array> velocity, T momentum) {
  const std::size_t n = params.size();
  T *from = entries<T>(params, n), *known = entries<T>(copy, n), *moves = entries<T>(velocity, n);
  auto* bytes = bits ? entries<std::uint8_t>(message, message_bytes(n, bits)) : nullptr;
  const py::gil_scoped_release release;
  return paropt::gossip::publish(from, known, n, share, bits, bytes, moves, momentum);
}

template <class T>
void gossip_pull(py::array_t<T> params, py::array own, int bits,
                 const std::vector<std::tuple<py::array, std::optional<py::array>, T>>& given,
                 std::optional<py::array> velocity, T retention) {
  const std::size_t n = params.size();
  std::vector<paropt::gossip::Neighbor<T>> neighbors;
  for (const auto& [copy, message, weight] : given) {
    const auto* bytes = entries<const std::uint8_t>(message, message ? message_bytes(n, bits) : 0);
    neighbors.push_back({entries<T>(copy, n), bytes, weight});
  }
  T *to = entries<T>(params, n), *moves = entries<T>(velocity, n);
  const T* known = entries<const T>(own, n);
  const py::gil_scoped_release release;
  paropt::gossip::pull(to, known, n, bits, neighbors, moves, retention);
}

void gossip_track(py::handle state, py::handle factors, py::handle gradient, py::handle result,
                  bool sends) {
  const paropt::gossip::Tracking tracking = paropt::bindings::tracking_of(state);
  std::optional<paropt::array_list::Vector> vectors[2];
  const auto pieces_of = [&](py::handle given, bool writable) -> const paropt::Pieces* {
    if (given.is_none()) return nullptr;
    const auto& vector = vectors[writable].emplace(given, writable, tracking.item);
    require(vector->size() == tracking.n, "the vector must fit the state");
    return &vector->pieces;
  };
  const paropt::gossip::TrackingPass pass{tracking,
                                          paropt::bindings::factors_of(factors),
                                          pieces_of(gradient, false),
                                          pieces_of(result, true),
                                          sends,
                                          0,
                                          tracking.n};
  unlocked([&] { paropt::gossip::track(pass); });
}

void gossip_settle(py::handle params, py::array at, py::array update, double inverse) {
  const paropt::array_list::Vector vector(params, true, at.itemsize());
  require(vector->pieces.is_plain(), "the parameters must be plain");
  const void* const before = paropt::bindings::memory_of(at, vector->pieces.bytes());
  void* const pending = paropt::bindings::memory_of(update, vector->pieces.bytes());
  unlocked([&] { paropt::gossip::settle(vector->pieces, vector->item, before, pending, inverse); });
}

template <class T>
void define_gossip(py::module_& m) {
  m.def("gossip_extrapolate", &gossip_extrapolate<T>, py::arg().noconvert(), py::arg(), py::arg());
  m.def("gossip_publish", &gossip_publish<T>, py::arg().noconvert(), py::arg(), py::arg(),
        py::arg(), py::arg(), py::arg(), py::arg());
  m.def("gossip_pull", &gossip_pull<T>, py::arg().noconvert(), py::arg(), py::arg(), py::arg(),
        py::arg(), py::arg());
}

void define_few_bits(py::module_& m) {
  m.def("few_bits_encode", &encode);
  m.def("few_bits_combine", &combine);
  m.def("few_bits_decode", &decode);
  define_gossip<float>(m);
  define_gossip<double>(m);
  m.def("gossip_track", &gossip_track);
  m.def("gossip_settle", &gossip_settle);
  m.def("gossip_kernels",
        [] { return py::capsule(&paropt::gossip::kernels(), paropt::gossip::kKernelsName); });
}

}  // namespace
