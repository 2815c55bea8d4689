// The bindings of kernels/topk/block_sync.hpp, a part of native.cpp.
#pragma once

#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <optional>

#include "arrays.hpp"
#include "kernels/topk/block_sync.hpp"

namespace py = pybind11;

namespace {

using Optional = std::optional<py::array>;
using Code = std::pair<std::size_t, int>;

paropt::BlockCode code_of(Code code) {
  const auto [kept, number] = code;
  const auto type = static_cast<paropt::ValueType>(number);
  if (kept > paropt::kSyncBlock || number < 1 || number > paropt::kValueTypes ||
      type == paropt::ValueType::float64) {
    throw py::value_error("a block keeps at most 4096 entries, of any value type but float64");
  }
  return {kept, type};
}

paropt::BlockMessages messages_of(const std::vector<py::array>& arrays, std::size_t bytes) {
  paropt::BlockMessages messages;
  for (const auto& array : arrays) messages.push_back(entries<const std::uint8_t>(array, bytes));
  return messages;
}

// Call a kernel, without the GIL, with the arrays in the type of the parameters.
template <class Kernel>
auto with_arrays(Optional params, Optional snapshot, Optional common, py::array residual,
                 Optional momentum, Kernel kernel) {
  if (params && !(snapshot && common)) throw py::value_error("params need snapshot and common");
  const auto call = [&](auto zero) {
    using T = decltype(zero);
    const auto n = static_cast<std::size_t>(residual.size());
    const paropt::SyncArrays<T> arrays = {entries<paropt::Unaligned<T>>(params, n),
                                          entries<T>(snapshot, n),
                                          entries<float>(common, n),
                                          entries<float>(residual, n),
                                          entries<float>(momentum, n),
                                          n};
    const py::gil_scoped_release release;
    return kernel(arrays);
  };
  if (!params || params->itemsize() == sizeof(float)) return call(float{});
  return params->dtype().char_() == 'e' ? call(paropt::Float16{}) : call(paropt::BFloat16{});
}

bool block_select(Optional params, Optional snapshot, Optional common, py::array residual,
                  float ahead, Code given, std::uint64_t seed, py::array out) {
  const auto code = code_of(given);
  auto* bytes = entries<std::uint8_t>(out, code.bytes(residual.size()));
  return with_arrays(params, snapshot, common, residual, {}, [&](const auto& arrays) {
    return paropt::block_select(arrays, ahead, code, seed, bytes);
  });
}

void block_apply(py::array params, py::array snapshot, py::array common, py::array residual,
                 Optional momentum, const std::vector<py::array>& arrived, Code given,
                 std::array<float, 4> rates) {
  const auto code = code_of(given);
  const auto messages = messages_of(arrived, code.bytes(residual.size()));
  with_arrays(params, snapshot, common, residual, momentum, [&](const auto& arrays) {
    paropt::block_apply(arrays, messages, code, {rates[0], rates[1], rates[2], rates[3]});
  });
}

void block_add(py::array dense, const std::vector<py::array>& arrived, Code given) {
  const auto code = code_of(given);
  const auto n = static_cast<std::size_t>(dense.size());
  const auto messages = messages_of(arrived, code.bytes(n));
  float* to = entries<float>(dense, n);
  const py::gil_scoped_release release;
  paropt::block_add(to, n, messages, code);
}

void block_pack(py::array positions, py::array values, std::uint32_t n, Code given,
                std::uint64_t seed, py::array out) {
  const auto code = code_of(given);
  const auto* at = entries<const std::uint16_t>(positions, code.entries(n));
  auto* numbers = entries<float>(values, code.entries(n));
  auto* bytes = entries<std::uint8_t>(out, code.bytes(n));
  const py::gil_scoped_release release;
  paropt::block_pack(at, numbers, n, code, seed, bytes);
}

void block_unpack(py::array message, std::uint32_t n, Code given, py::array positions,
                  py::array values) {
  const auto code = code_of(given);
  const auto* bytes = entries<const std::uint8_t>(message, code.bytes(n));
  auto* at = entries<std::uint16_t>(positions, code.entries(n));
  auto* numbers = entries<float>(values, code.entries(n));
  const py::gil_scoped_release release;
  paropt::block_unpack(bytes, n, code, at, numbers);
}

void define_block_sync(py::module_& m) {
  m.def("block_select", &block_select);
  m.def("block_apply", &block_apply);
  m.def("block_add", &block_add);
  m.def("block_pack", &block_pack);
  m.def("block_unpack", &block_unpack);
}

}  // namespace
