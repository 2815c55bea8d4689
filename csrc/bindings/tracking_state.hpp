// The arguments of kernels/gossip/tracking.hpp, as the modules _native and _mpi read them.
#pragma once

#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <array>

#include "kernels/gossip/tracking.hpp"
#include "kernels/quantization/few_bits.hpp"

namespace paropt::bindings {
namespace {

// Return the memory of a contiguous, writable array that has at least so many bytes.
template <class T = void>
T* memory_of(pybind11::handle given, std::size_t bytes) {
  if (!pybind11::isinstance<pybind11::array>(given))
    throw pybind11::type_error("expected an array");
  auto array = pybind11::reinterpret_borrow<pybind11::array>(given);
  if (!(array.flags() & pybind11::array::c_style) ||
      static_cast<std::size_t>(array.nbytes()) < bytes) {
    throw pybind11::value_error("a buffer does not fit the state");
  }
  return static_cast<T*>(array.mutable_data());
}

// `given` is a paropt_hpc.kernels.gradient_tracking.State, whose messages have `extra` further
// bytes.
gossip::Tracking tracking_of(pybind11::handle given, std::size_t extra = 0) {
  const auto n = given.attr("n").cast<std::size_t>();
  const auto item = given.attr("at").attr("itemsize").cast<std::size_t>();
  const int bits = given.attr("bits").cast<int>();
  if (item != 4 && item != 8) throw pybind11::type_error("expected float32 or float64");
  const std::size_t rows = ceil_div(n, few_bits::kRow), entries = rows * few_bits::kRow;
  const std::size_t bytes = 2 * (bits ? rows * few_bits::record_bytes(bits) : n * item) + extra;
  const auto vector = [&](const char* name) { return memory_of(given.attr(name), entries * item); };
  gossip::Tracking state{n,
                         item,
                         bits,
                         vector("at"),
                         vector("offset"),
                         vector("smooth"),
                         vector("update"),
                         vector("velocity"),
                         {}};
  for (const pybind11::handle one : given.attr("members")) {
    state.members.push_back({memory_of(one.attr("copy"), entries * item),
                             memory_of<std::uint16_t>(one.attr("square"), bits ? 2 * entries : 0),
                             memory_of<std::uint8_t>(one.attr("message"), bytes),
                             one.attr("weight").cast<double>()});
  }
  if (state.members.empty()) throw pybind11::value_error("the state must have this rank");
  return state;
}

gossip::Factors factors_of(pybind11::handle given) {
  const auto [gain, pull, momentum, leak, smoothing, inverse, rate, surge] =
      given.cast<std::array<double, 8>>();
  return {gain, pull, momentum, leak, smoothing, inverse, rate, surge};
}

}  // namespace
}  // namespace paropt::bindings
