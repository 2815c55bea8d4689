// The one description of an array on a GPU, and the caster that fills it from any library's array.
//
// Plain arrays of CuPy and PyTorch are asked by their attributes, since building their
// `__cuda_array_interface__` takes longer than a launch. paropt_hpc/kernels/device.py reads that of
// all others.
#pragma once

#include <pybind11/gil_safe_call_once.h>
#include <pybind11/numpy.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstdint>
#include <optional>
#include <string>
#include <type_traits>

#include "base/half.hpp"

namespace paropt::bindings {

namespace py = pybind11;

using Address = std::uintptr_t;

// Handles of streams. The first is that of our own arrays: the open step's, or else the default.
constexpr Address kOurStream = 0, kDefaultStream = 1;

inline void require(bool holds, const char* expectation) {
  if (!holds) throw std::invalid_argument(expectation);
}

// None is an empty one.
struct Span {
  static constexpr int kUnknown = -1, kHost = -2;

  char* data = nullptr;
  std::size_t size = 0, itemsize = 1;
  char type = 0;  // the letter of its NumPy dtype, with E for bfloat16
  int device = kUnknown;
  Address stream = kOurStream;
  bool is_contiguous = true, is_writable = true;
  bool is_awaited = false;  // its library orders nothing behind our kernels

  std::size_t bytes() const { return size * itemsize; }
  bool is_on_gpu() const { return size > 0 && data != nullptr && device != kHost; }
  bool overlaps(const Span& other) const {
    return data < other.data + other.bytes() && other.data < data + bytes();
  }

  // Return so many bytes from an offset on, or by default all others.
  Span part(std::size_t offset, std::optional<std::size_t> count = {}) const {
    require(offset + count.value_or(0) <= bytes(), "an array is too short for this kernel");
    Span found = *this;
    found.data += offset;
    found.size = count.value_or(bytes() - offset);
    found.itemsize = 1;
    return found;
  }

  // Return the address of so many entries, or null for an empty span that `may_lack` them.
  template <class T>
  T* first(std::size_t count, bool may_lack = false) const {
    if (size == 0 && (may_lack || count == 0)) return nullptr;
    require(bytes() >= count * sizeof(T), "an array is too short for this kernel");
    require(reinterpret_cast<Address>(data) % alignof(T) == 0, "an array is misaligned");
    require(sizeof(T) == 1 || itemsize == 1 || itemsize == sizeof(T), "an array has another dtype");
    return reinterpret_cast<T*>(data);
  }
  template <class T>
  T* all() const {
    return first<T>(bytes() / sizeof(T));
  }
};

// Call f with a value of the entries' type.
template <class F>
void with_wide_float(const Span& array, F f) {
  if (array.type == 'f') return f(float{});
  if (array.type == 'd') return f(double{});
  throw py::type_error("this kernel needs float32 or float64");
}

template <class F>
void with_float(const Span& array, F f) {
  if (array.type == 'e') return f(Float16{});
  if (array.type == 'E') return f(BFloat16{});
  with_wide_float(array, f);
}

template <class F>
void with_index(const Span& indices, F f) {
  indices.itemsize == 8 ? f(std::uint64_t{}) : f(std::uint32_t{});
}

// The module paropt_hpc.kernels.device, and the names of attributes.
struct Python {
  static py::object name(const char* text) {
    return py::reinterpret_steal<py::object>(PyUnicode_InternFromString(text));
  }
  static const Python& get() {
    PYBIND11_CONSTINIT static py::gil_safe_call_once_and_store<Python> once;
    return once.call_once_and_store_result([] { return Python(); }).get_stored();
  }

  py::object device = py::module_::import("paropt_hpc.kernels.device");
  py::object kind_of = device.attr("kind_of"), numpy_dtype = device.attr("numpy_dtype");
  py::object shape = name("shape"), dtype = name("dtype"), size = name("size");
  py::object number = name("number"), _pointer = name("_pointer"), _stream = name("_stream");
  py::object _number = name("_number"), data = name("data"), ptr = name("ptr");
  py::object device_id = name("device_id"), flags = name("flags");
  py::object c_contiguous = name("c_contiguous"), is_cuda = name("is_cuda");
  py::object get_device = name("get_device"), data_ptr = name("data_ptr");
  py::object is_contiguous = name("is_contiguous"), storage_offset = name("storage_offset");
};

// Describes arrays one after the other, and asks only once for what they have in common.
class Reader {
 public:
  enum Kind { kOther, kOurs, kView, kCupy, kTensor, kNumpy };  // as in `device.kind_of`

  Span span;
  py::object shape, dtype;  // the shape is null for our own arrays

  // Return whether it is a plain array of CuPy or PyTorch that has entries.
  bool read_plain(py::handle array) {
    const Kind kind = kind_of(array);
    return kind == kCupy ? read_cupy(array) : kind == kTensor && read_tensor(array);
  }

  // Return whether it is an array at all.
  bool read(py::handle array) {
    const Kind kind = kind_of(array);
    if (kind == kOurs) return read_ours(array), true;
    if (kind == kView) return read_view(array), true;
    if (kind == kNumpy) return read_numpy(py::reinterpret_borrow<py::array>(array)), true;
    if (!read_plain(array)) {
      if (!python_.device.attr("is_device")(array).cast<bool>()) return false;
      read_view(python_.device.attr("view_of_interface")(array));
    }
    if (span.stream == kOurStream) span.stream = kDefaultStream;
    return true;
  }

 private:
  static py::object call(py::handle object, py::handle method) {
    PyObject* const result = PyObject_CallMethodNoArgs(object.ptr(), method.ptr());
    if (result == nullptr) throw py::error_already_set();
    return py::reinterpret_steal<py::object>(result);
  }

  Kind kind_of(py::handle array) {
    const py::handle type = py::type::handle_of(array);
    if (!type.is(type_)) {
      kind_ = static_cast<Kind>(python_.kind_of(type).cast<int>());
      type_ = type;
      stream_of_ = Span::kUnknown;
    }
    return kind_;
  }

  void begin(Address data, py::object found_shape, py::object found_dtype) {
    span = {reinterpret_cast<char*>(data), 1};
    shape = std::move(found_shape);
    dtype = std::move(found_dtype);
    const auto described = py::reinterpret_borrow<py::dtype>(dtype);
    span.itemsize = described.itemsize();
    span.type = described.char_();
    if (!shape) return;
    for (const py::handle length : py::tuple(shape)) span.size *= length.cast<std::size_t>();
  }

  void set_current_stream(py::handle array) {
    if (span.device != stream_of_) {
      stream_ = python_.device.attr("current_stream")(array, span.device).cast<Address>();
      stream_of_ = span.device;
    }
    span.stream = stream_;
  }

  bool read_cupy(py::handle array) {
    const py::object data = py::getattr(array, python_.data);
    begin(py::getattr(data, python_.ptr).cast<Address>(), py::getattr(array, python_.shape),
          py::getattr(array, python_.dtype));
    if (span.size == 0 || py::reinterpret_borrow<py::dtype>(dtype).kind() == 'V') return false;
    span.device = py::getattr(data, python_.device_id).cast<int>();
    span.is_contiguous =
        py::getattr(py::getattr(array, python_.flags), python_.c_contiguous).cast<bool>();
    return set_current_stream(array), true;
  }

  bool read_tensor(py::handle array) try {
    if (py::getattr(array, python_.is_cuda).ptr() != Py_True) return false;
    if (py::object own = py::getattr(array, python_.dtype); !own.is(of_torch_)) {
      converted_ = python_.numpy_dtype(own);
      of_torch_ = std::move(own);
    }
    if (converted_.is_none()) return false;
    const auto address = call(array, python_.data_ptr).cast<Address>();
    begin(address, py::getattr(array, python_.shape), converted_);
    // Without memory, as for a DTensor, the address is only the offset, and so below any GPU's
    // size.
    constexpr Address kBeyondOffsets = Address{1} << 42;
    const auto offset = [&] { return call(array, python_.storage_offset).cast<Address>(); };
    if (span.size == 0 || (address < kBeyondOffsets && address <= offset() * span.itemsize)) {
      return false;
    }
    span.device = call(array, python_.get_device).cast<int>();
    span.is_contiguous = call(array, python_.is_contiguous).ptr() == Py_True;
    return span.device >= 0 && (set_current_stream(array), true);
  } catch (const py::error_already_set& error) {
    if (!error.matches(PyExc_RuntimeError)) throw;
    return false;  // a sparse tensor has no address
  }

  void read_ours(py::handle array) {
    begin(py::getattr(array, python_._pointer).cast<Address>(), {},
          py::getattr(array, python_.dtype));
    span.size = py::getattr(array, python_.size).cast<std::size_t>();
    set_place(py::getattr(array, python_._number), py::getattr(array, python_._stream));
  }

  void read_view(py::handle view) {
    const auto fields = py::reinterpret_borrow<py::tuple>(view);
    begin(fields[0].cast<Address>(), fields[1], fields[2]);
    span.is_contiguous = fields[3].cast<bool>();
    span.is_writable = fields[4].cast<bool>();
    set_place(py::getattr(view, python_.number, py::none()), fields[5]);
  }

  void set_place(const py::object& number, const py::object& stream) {
    if (!number.is_none()) span.device = number.cast<int>();
    span.stream = stream.cast<Address>();
    span.is_awaited = !PyLong_CheckExact(stream.ptr());
  }

  void read_numpy(const py::array& array) {
    begin(reinterpret_cast<Address>(array.data()), py::getattr(array, python_.shape),
          array.dtype());
    span.device = Span::kHost;
    span.is_writable = array.writeable();
    span.is_contiguous = (array.flags() & py::array::c_style) != 0;
  }

  const Python& python_ = Python::get();
  py::handle type_;
  Kind kind_ = kOther;
  py::object of_torch_, converted_;
  int stream_of_ = Span::kUnknown;
  Address stream_ = 0;
};

// Return the GPU of a plain array and the fields of its `View`, or None.
inline py::object describe(py::handle array) {
  Reader reader;
  if (!reader.read_plain(array)) return py::none();
  const Span& span = reader.span;
  const auto shape = py::reinterpret_steal<py::object>(PySequence_Tuple(reader.shape.ptr()));
  return py::make_tuple(span.device,
                        py::make_tuple(reinterpret_cast<Address>(span.data), shape, reader.dtype,
                                       span.is_contiguous, true, span.stream));
}

}  // namespace paropt::bindings

namespace pybind11::detail {

template <>
struct type_caster<paropt::bindings::Span> {
  PYBIND11_TYPE_CASTER(paropt::bindings::Span, const_name("Array"));

  bool load(handle array, bool) {
    if (array.is_none()) return true;
    paropt::bindings::Reader reader;
    if (!reader.read(array)) return false;
    value = reader.span;
    paropt::bindings::require(value.is_contiguous || value.size < 2,
                              "an array must be contiguous, got a strided one; pass a copy");
    return true;
  }
};

}  // namespace pybind11::detail
