// Python bindings of the CUDA kernels. span.hpp describes their arrays, and context.hpp says where
// they run and when they wait. A kernel that the native module has too takes the same arguments.

#include <cuda_runtime.h>

#include "bindings/cuda/context.hpp"
#include "bindings/cuda/dense.hpp"
#include "bindings/cuda/gossip.hpp"
#include "bindings/cuda/memory.hpp"
#include "bindings/cuda/message.hpp"
#include "bindings/cuda/nccl.hpp"
#include "bindings/cuda/packing.hpp"
#include "bindings/cuda/quantized.hpp"
#include "bindings/cuda/ranges.hpp"
#include "bindings/cuda/sparse.hpp"

namespace {

namespace py = pybind11;

void translate_error(std::exception_ptr pointer) {
  try {
    std::rethrow_exception(pointer);
  } catch (const paropt::FormatError& error) {
    const py::object type = py::module_::import("paropt_hpc.errors").attr("MessageError");
    py::set_error(type, error.what());
  } catch (const paropt::CaptureError& error) {
    py::set_error(py::module_::import("paropt_hpc.errors").attr("ConfigError"), error.what());
  }
}

}  // namespace

PYBIND11_MODULE(_cuda, m, py::mod_gil_not_used()) {
  using namespace paropt::bindings;
  m.doc() = "CUDA kernels; importable without a GPU, where device_count() is 0.";
  py::register_local_exception_translator(&translate_error);
  bind_context(m);
  bind_memory(m);
  bind_packing(m);
  bind_dense(m);
  bind_quantized(m);
  bind_gossip(m);
  bind_sparse(m);
  bind_ranges(m);
  bind_message(m);
  bind_nccl(m);
}
