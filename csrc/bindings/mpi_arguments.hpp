// The Python objects that collectives take, as pointers, sizes and codes. Nothing is refused here:
// what cannot be used directly gives an empty result, and Python converts it or explains why not.
#pragma once

#include <pybind11/numpy.h>
#include <pybind11/pybind11.h>
#include <unistd.h>

#include <cstring>
#include <optional>
#include <vector>

#include "collectives/lane/lane.hpp"

namespace paropt::bindings {

namespace py = pybind11;

// NumPy's type number of ml_dtypes.bfloat16, which is assigned at run time.
inline int bfloat16_number = -1;

// In the order of the enumeration.
constexpr const char* kAlgorithms[] = {"ring",   "recursive_doubling", "halving_doubling",
                                       "shared", "hierarchical",       "hierarchical_narrow",
                                       "mpi"};

// Empty for any other object than a string.
inline const char* text_of(py::handle object) {
  const char* const text = PyUnicode_Check(object.ptr()) ? PyUnicode_AsUTF8(object.ptr()) : "";
  if (text == nullptr) PyErr_Clear();
  return text ? text : "";
}

template <class Enum, std::size_t kCount>
std::optional<Enum> named(const char* const (&names)[kCount], py::handle name) {
  const char* const text = text_of(name);
  for (std::size_t i = 0; i < kCount; ++i) {
    if (std::strcmp(text, names[i]) == 0) return static_cast<Enum>(i);
  }
  return {};
}

// An integer in [0, end).
inline std::optional<std::size_t> below(std::size_t end, py::handle object) {
  const Py_ssize_t value = PyNumber_AsSsize_t(object.ptr(), nullptr);
  if (value == -1) PyErr_Clear();
  if (value < 0 || static_cast<std::size_t>(value) >= end) return {};
  return value;
}

// NumPy's own dtype of that kind and size, if we reduce it.
inline std::optional<Dtype> dtype_with(char kind, std::size_t bytes) {
  for (std::size_t i = 0; i < std::size(kDtypes); ++i) {
    if (kDtypes[i].kind == kind && kDtypes[i].bytes == bytes) return static_cast<Dtype>(i);
  }
  return {};
}

// A subclass of NumPy's array may be memory that a GPU is still working on.
inline void await_gpu(py::handle array) {
  if (Py_TYPE(array.ptr()) == py::detail::npy_api::get().PyArray_Type_) return;
  py::module_::import("paropt_hpc.kernels.mapped_memory").attr("await_gpu")(array);
}

// An aligned NumPy array of plain numbers in C order; false for anything else.
class Array {
 public:
  Array() = default;
  Array(py::handle object, bool writable) {
    constexpr int kLaidOut = py::array::c_style | py::detail::npy_api::NPY_ARRAY_ALIGNED_;
    constexpr int kHasObjects = 1;
    if (!py::isinstance<py::array>(object)) return;
    await_gpu(object);
    auto array = py::reinterpret_borrow<py::array>(object);
    if ((array.flags() & kLaidOut) != kLaidOut || (writable && !array.writeable())) return;
    dtype_ = array.dtype();
    item = static_cast<std::size_t>(dtype_.itemsize());
    if (dtype_.flags() & kHasObjects || item == 0) return;
    data = static_cast<char*>(const_cast<void*>(array.data()));
    bytes = static_cast<std::size_t>(array.size()) * item;
    array_ = std::move(array);
  }

  char* data = nullptr;
  std::size_t bytes = 0;
  std::size_t item = 0;

  explicit operator bool() const { return static_cast<bool>(array_); }

  // Whether both can be used, and have the same dtype.
  bool is_like(const Array& other) const {
    return *this && other && (dtype_.is(other.dtype_) || dtype_.equal(other.dtype_));
  }
  bool has_shape_of(const Array& other) const {
    const auto a = py::reinterpret_borrow<py::array>(array_);
    const auto b = py::reinterpret_borrow<py::array>(other.array_);
    return std::equal(a.shape(), a.shape() + a.ndim(), b.shape(), b.shape() + b.ndim());
  }
  bool is_apart_from(const Array& other) const {
    return !bytes || !other.bytes || data + bytes <= other.data || other.data + other.bytes <= data;
  }
  // Whether it is as long as one of so many parts of `whole`, and is that part or outside `whole`.
  bool fits(const Array& whole, int part = 0, int parts = 1) const {
    return is_like(whole) && whole.bytes == parts * bytes &&
           (data == whole.data + part * bytes || is_apart_from(whole));
  }

  bool is_boolean() const { return *this && dtype_.kind() == 'b'; }

  // The type as which a kernel reduces it. Complex numbers add as reals, and the sign of integers
  // matters only to min and max. So Python may pass such a view, and the ranks still agree.
  std::optional<Dtype> reduced_as(Op op) const {
    constexpr char kSwapped = PY_LITTLE_ENDIAN ? '>' : '<';
    if (!*this || dtype_.byteorder() == kSwapped) return {};
    const auto dtype = dtype_for(op);
    return dtype && can_fold(*dtype, op) ? dtype : std::nullopt;
  }

 private:
  std::optional<Dtype> dtype_for(Op op) const {
    if (dtype_.num() == bfloat16_number) return Dtype::bfloat16;
    const char kind = dtype_.kind();
    if (kind == 'c' && is_sum(op) && item >= 2 * sizeof(float)) return dtype_with('f', item / 2);
    return dtype_with(kind == 'u' && !is_extremum(op) ? 'i' : kind, item);
  }

  py::object array_;
  py::dtype dtype_;
};

// An Array or an ArrayList of the module _native, which the caller keeps alive; else false.
class Vector {
 public:
  Vector(py::handle object, bool writable)
      : array(object, writable), own_(array.data, array.bytes) {
    if (py::isinstance<py::array>(object)) return;
    const py::object capsule = py::getattr(object, "float_pieces", py::none());
    if (!PyCapsule_IsValid(capsule.ptr(), kFloatPiecesName)) return;
    list_ = static_cast<FloatPieces*>(PyCapsule_GetPointer(capsule.ptr(), kFloatPiecesName));
    if (writable && !list_->is_writable) list_ = nullptr;
  }

  const Array array;  // false for a list

  bool is_list() const { return list_ != nullptr; }
  const Pieces& pieces() const { return list_ ? list_->pieces : own_; }
  std::size_t bytes() const { return pieces().bytes(); }

  // Empty unless it is float32 or float64.
  std::optional<Dtype> floats() const {
    const auto dtype = list_ ? dtype_with('f', list_->item) : array.reduced_as(Op::max);
    return dtype && is_wide_float(*dtype) ? dtype : std::nullopt;
  }
  bool is_like(const Array& other) const {
    return list_ ? floats() == other.reduced_as(Op::max) : array.is_like(other);
  }

 private:
  Pieces own_;
  const FloatPieces* list_ = nullptr;
};

// From a name, or from one of `mpi_ops`: those of mpi4py in the order of Op, followed by LAND, LOR
// and LXOR. These three equal the bitwise operations only for booleans.
inline std::optional<Op> op_for(const Array& array, py::handle given,
                                const std::vector<py::object>& mpi_ops) {
  constexpr Op kLogical[] = {Op::bit_and, Op::bit_or, Op::bit_xor};
  if (PyUnicode_Check(given.ptr())) return named<Op>(kOps, given);
  for (std::size_t i = 0; i < mpi_ops.size(); ++i) {
    if (!mpi_ops[i].is(given)) continue;
    if (i < std::size(kOps)) return static_cast<Op>(i);
    if (array.is_boolean()) return kLogical[i - std::size(kOps)];
  }
  return {};
}

// Consecutive parts of an array, from a list of their elements, or from None for equal parts.
inline std::optional<Ranges> parts_of(const Array& array, py::handle counts, int parts) {
  if (counts.is_none()) {
    if (array.bytes % (parts * array.item) != 0) return {};
    return chunks_of({0, array.bytes}, parts, array.item);
  }
  const bool listed = PyList_Check(counts.ptr()) || PyTuple_Check(counts.ptr());
  if (!listed || PySequence_Fast_GET_SIZE(counts.ptr()) != parts) return {};
  Ranges ranges(parts);
  for (int i = 0; i < parts; ++i) {
    const auto count = below(array.bytes + 1, PySequence_Fast_GET_ITEM(counts.ptr(), i));
    if (!count) return {};
    ranges[i].bytes = *count * array.item;
  }
  if (total(ranges) != array.bytes) return {};
  return packed(std::move(ranges));
}

// While Python exits, it ends a daemon thread that asks for the GIL by unwinding its stack, and the
// destructors there would abort the process. Such a thread stays here instead.
template <class CallOfPython>
auto parked_at_exit(CallOfPython call) {
  try {
    return call();
  } catch (...) {
    for (;;) pause();
  }
}

class WithoutGil {
 public:
  WithoutGil() = default;
  WithoutGil(const WithoutGil&) = delete;
  ~WithoutGil() {
    parked_at_exit([this] { PyEval_RestoreThread(state_); });
  }

 private:
  PyThreadState* state_ = PyEval_SaveThread();
};

// A Python object that holds a shared_ptr.
template <class T>
py::capsule keeper(std::shared_ptr<T> owned) {
  auto kept = std::make_unique<std::shared_ptr<T>>(std::move(owned));
  return py::capsule(kept.release(),
                     [](void* kept) { delete static_cast<std::shared_ptr<T>*>(kept); });
}

}  // namespace paropt::bindings
