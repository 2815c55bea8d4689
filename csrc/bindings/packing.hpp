// Copies between many small arrays of NumPy or PyTorch and one vector, without a view of each.
// The reference is the loop in paropt_hpc/averaging/packing.py.
#pragma once

#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <array>
#include <cstring>
#include <optional>
#include <type_traits>
#include <vector>

#include "array_lists.hpp"
#include "base/common.hpp"
#include "base/half.hpp"

#undef PAROPT_LOOPS
#define PAROPT_LOOPS "bindings/packing_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::packing {

namespace py = pybind11;

enum Kind { kFloat64, kFloat32, kFloat16, kBFloat16 };

inline Kind kind_of(const py::array& floats) {
  if (floats.itemsize() == 2) return floats.dtype().char_() == 'e' ? kFloat16 : kBFloat16;
  if (floats.itemsize() == 4) return kFloat32;
  if (floats.itemsize() == 8) return kFloat64;
  throw py::type_error("models must be floats of 16, 32 or 64 bits");
}

// Asks tensors by their Python attributes, since PyTorch has no stable binary interface.
class Tensors {
 public:
  explicit Tensors(const py::object& torch)
      : tensor_(torch.attr("Tensor")),
        parameter_(torch.attr("nn").attr("Parameter")),
        dtypes_{torch.attr("float64"), torch.attr("float32"), torch.attr("float16"),
                torch.attr("bfloat16")} {}

  // The memory of a dense tensor on the CPU that is like `model`. A subclass may have none.
  std::optional<void*> memory(py::handle one, const py::array& model) const {
    const py::handle type = py::type::handle_of(one);
    if (!type.is(tensor_) && !type.is(parameter_)) return {};
    try {
      const bool is_plain = py::getattr(one, dtype_).is(dtypes_[kind_of(model)]) &&
                            py::getattr(one, is_cpu_).ptr() == Py_True &&
                            call(is_contiguous_, one).ptr() == Py_True &&
                            call(is_neg_, one).ptr() == Py_False;
      if (!is_plain || !has_shape(one, model)) return {};
      const auto address = call(data_ptr_, one).cast<std::uintptr_t>();
      if (address % model.itemsize() != 0 || (address == 0 && model.size() > 0)) return {};
      return reinterpret_cast<void*>(address);
    } catch (const py::error_already_set& error) {
      if (!error.matches(PyExc_Exception)) throw;
      return {};
    }
  }

 private:
  static py::object checked(PyObject* result) {
    if (result == nullptr) throw py::error_already_set();
    return py::reinterpret_steal<py::object>(result);
  }
  static py::object name(const char* text) { return checked(PyUnicode_InternFromString(text)); }
  static py::object call(py::handle method, py::handle one) {
    return checked(PyObject_CallOneArg(method.ptr(), one.ptr()));
  }

  bool has_shape(py::handle one, const py::array& model) const {
    const py::tuple shape = py::getattr(one, shape_);
    return std::equal(shape.begin(), shape.end(), model.shape(), model.shape() + model.ndim(),
                      [](py::handle a, py::ssize_t b) { return a.cast<py::ssize_t>() == b; });
  }

  py::object tensor_, parameter_;
  std::array<py::object, 4> dtypes_;  // by Kind
  py::object dtype_ = name("dtype"), is_cpu_ = name("is_cpu"), shape_ = name("shape");
  py::object is_contiguous_ = tensor_.attr("is_contiguous"), is_neg_ = tensor_.attr("is_neg"),
             data_ptr_ = tensor_.attr("data_ptr");
};

// The memory of checked arrays, which it keeps alive.
class ArrayList {
 public:
  // Empty unless all are aligned, in C order, and have the shapes and dtypes of `models`. `torch`
  // is that module, or None.
  static std::optional<ArrayList> locate(const py::list& arrays, const py::list& models,
                                         bool writable, const py::object& torch) {
    ArrayList found;
    found.arrays_ = py::tuple(arrays), found.writable_ = writable;
    if (found.arrays_.size() != models.size()) return {};
    found.pieces_.reserve(models.size());
    std::optional<Tensors> tensors;
    for (const py::handle one : found.arrays_) {
      const py::array model = models[found.pieces_.size()];
      std::optional<void*> data;
      if (is_like(one, model, writable)) {
        data = const_cast<void*>(py::reinterpret_borrow<py::array>(one).data());
      } else if (!torch.is_none()) {
        data = (tensors ? *tensors : tensors.emplace(torch)).memory(one, model);
      }
      if (!data) return {};
      found.pieces_.push_back({*data, static_cast<std::size_t>(model.size()), kind_of(model)});
    }
    return found;
  }

  void gather(py::array vector) const {
    for_each(
        vector, [](void* own, void* part, std::size_t bytes) { std::memmove(part, own, bytes); },
        [](auto* own, float* part, std::size_t n) { PAROPT_DISPATCH(widen_all(own, n, part)); });
  }

  void scatter(py::array vector) const {
    if (!writable_) throw py::value_error("the arrays must have been located as writable");
    for_each(
        vector, [](void* own, void* part, std::size_t bytes) { std::memmove(own, part, bytes); },
        [](auto* own, float* part, std::size_t n) { PAROPT_DISPATCH(round_all(part, n, own)); });
  }

 private:
  struct Piece {
    void* data;
    std::size_t n;
    Kind kind;
  };

  // The vector has float64 if all arrays have, and float32 if none has.
  void check(const py::array& vector) const {
    const bool is_wide = py::array_t<double, py::array::c_style>::check_(vector);
    bool fits = is_wide || py::array_t<float, py::array::c_style>::check_(vector);
    std::size_t n = 0;
    for (const Piece& piece : pieces_) n += piece.n, fits &= is_wide == (piece.kind == kFloat64);
    if (!fits || n != static_cast<std::size_t>(vector.size())) {
      throw py::value_error("vector must be contiguous, with the entries and width of the arrays");
    }
  }

  template <class Copy, class Convert>
  void for_each(py::array& vector, Copy copy, Convert convert) const {
    check(vector);
    const auto item = static_cast<std::size_t>(vector.itemsize());
    auto* part = static_cast<char*>(vector.mutable_data());
    const py::gil_scoped_release release;
    for (const auto& [data, n, kind] : pieces_) {
      if (kind == kFloat16) {
        convert(static_cast<Float16*>(data), reinterpret_cast<float*>(part), n);
      } else if (kind == kBFloat16) {
        convert(static_cast<BFloat16*>(data), reinterpret_cast<float*>(part), n);
      } else if (n > 0) {
        copy(data, part, n * item);
      }
      part += n * item;
    }
  }

  py::tuple arrays_;
  std::vector<Piece> pieces_;
  bool writable_ = false;
};

inline void bind(py::module_& m) {
  py::class_<ArrayList>(m, "ArrayList")
      .def("gather", &ArrayList::gather)
      .def("scatter", &ArrayList::scatter);
  m.def("locate_arrays", &ArrayList::locate);
}

}  // namespace paropt::packing
