// The objects of paropt_hpc.exchange.sparse_allreduce as those of its native code, and back.
#pragma once

#include <pybind11/stl.h>

#include "bindings/mpi_arguments.hpp"
#include "collectives/sparse/sparse_transport.hpp"

namespace paropt::bindings {

constexpr const char* kSchemes[] = {"auto", "allgather", "split", "reselect", "dense"};

// A paropt_hpc.exchange.sparse_sum.native.Plan.
struct SparsePlan {
  const SparseKernels* kernels;
  Network network;
  Algorithm dense_algorithm;
  py::object allgather_result, dense_result;
};

inline SparsePlan plan_of(const py::tuple& plan) {
  void* const kernels = PyCapsule_GetPointer(plan[0].ptr(), kSparseKernelsName);
  if (kernels == nullptr) throw py::error_already_set();
  return {static_cast<const SparseKernels*>(kernels),
          {plan[1].cast<double>(), plan[2].cast<double>(), plan[3].cast<double>()},
          named<Algorithm>(kAlgorithms, plan[4]).value(),
          plan[5],
          plan[6]};
}

// From the attributes of a SumMemory, which may be None.
inline SumMemory memory_of(py::handle bounds, py::handle union_size) {
  SumMemory memory{{}, union_size.cast<std::optional<double>>()};
  if (bounds.is_none()) return memory;
  const auto array =
      bounds.cast<py::array_t<std::int64_t, py::array::c_style | py::array::forcecast>>();
  memory.bounds.assign(array.data(), array.data() + array.size());
  return memory;
}

// Empty for unusual arguments. `others` are keep, after, and the two attributes of the memory.
inline std::optional<SparseCall> sparse_call(const Array& message, const Vector& dense,
                                             py::handle scheme_name, std::optional<Op> op,
                                             PyObject* const* others) {
  const auto scheme = named<Scheme>(kSchemes, scheme_name);
  const auto dtype = dense.floats();
  if (!scheme || !op || !is_sum(*op) || !dtype) return {};
  if (!message || message.item != 1 || !message.is_apart_from(dense.array)) return {};
  SparseCall call{};
  call.message = {reinterpret_cast<const std::uint8_t*>(message.data), message.bytes};
  call.dense = dense.array.data, call.pieces = dense.is_list() ? &dense.pieces() : nullptr;
  call.item = item_bytes(*dtype), call.n = dense.bytes() / call.item;
  call.scheme = *scheme, call.mean = *op == Op::mean;
  if (others[0] != Py_None && !(call.keep = below(call.n + 1, others[0]))) return {};
  call.after = py::handle(others[1]).cast<double>();
  call.memory = memory_of(others[2], others[3]);
  return call;
}

// The fields of a paropt_hpc.exchange.sparse_sum.native.Outcome.
inline py::tuple outcome_of(const SparseResult& result, const LaneTransport::Usage& usage) {
  const auto copied = [](MessageBytes bytes) {
    return py::array_t<std::uint8_t>(bytes.size, bytes.data);
  };
  return py::make_tuple(kSchemes[static_cast<int>(result.scheme)], copied(result.dropped_indices),
                        copied(result.dropped_values), result.imbalance, result.memory.bounds,
                        result.memory.union_size, usage.sent, usage.received, usage.rounds);
}

}  // namespace paropt::bindings
