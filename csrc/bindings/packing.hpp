// Checks the arrays of a call and describes them, without a view of each in Python.
// The reference is in paropt_hpc/averaging/arrays/packing.py.
#pragma once

#include <array>
#include <numeric>

#include "array_list.hpp"
#include "arrays.hpp"

namespace paropt::packing {

namespace py = pybind11;

using array_list::array_at;
using array_list::ArrayList;
using array_list::copy_changed;
using array_list::float_dtype;
using array_list::kind_of;
using array_list::owned;

// The axes of an array in the vector, from the outermost to the innermost. Empty stands for C
// order.
using Order = std::vector<py::ssize_t>;

inline py::ssize_t axis_at(const Order& order, py::ssize_t place) {
  return order.empty() ? place : order[place];
}

// Asks tensors by their Python attributes, since PyTorch has no stable binary interface.
class Tensors {
 public:
  explicit Tensors(py::handle torch)
      : tensor_(torch.attr("Tensor")),
        parameter_(torch.attr("nn").attr("Parameter")),
        dtypes_{torch.attr("float64"), torch.attr("float32"), torch.attr("float16"),
                torch.attr("bfloat16")} {}

  // A dense tensor on the CPU that is like `model`. A subclass may have no memory.
  std::optional<Strided> locate(py::handle one, const py::array& model, const Order& order,
                                std::size_t item) const {
    const py::handle type = py::type::handle_of(one);
    if (!type.is(tensor_) && !type.is(parameter_)) return {};
    const FloatKind kind = kind_of(model.dtype());
    const bool fits = py::getattr(one, dtype_).is(dtypes_[static_cast<int>(kind)]) &&
                      py::getattr(one, is_cpu_).ptr() == Py_True &&
                      call(is_neg_, one).ptr() == Py_False && has_shape(one, model);
    if (!fits) return {};
    Strided found(PyLong_AsVoidPtr(call(data_ptr_, one).ptr()), kind, item);
    if (order.empty() && call(is_contiguous_, one).ptr() == Py_True) {
      found.try_add_axis(model.size(), item_bytes(kind));
      return found;
    }
    const py::tuple strides = call(stride_, one);
    for (py::ssize_t i = 0; i < model.ndim(); ++i) {
      const py::ssize_t axis = axis_at(order, i);
      const auto stride = strides[axis].cast<py::ssize_t>() * model.itemsize();
      if (!found.try_add_axis(model.shape(axis), stride)) return {};
    }
    return found;
  }

 private:
  static py::object name(const char* text) { return owned(PyUnicode_InternFromString(text)); }
  static py::object call(py::handle method, py::handle one) {
    return owned(PyObject_CallOneArg(method.ptr(), one.ptr()));
  }

  bool has_shape(py::handle one, const py::array& model) const {
    const py::tuple shape = py::getattr(one, shape_);
    return std::equal(shape.begin(), shape.end(), model.shape(), model.shape() + model.ndim(),
                      [](py::handle a, py::ssize_t b) { return a.cast<py::ssize_t>() == b; });
  }

  py::object tensor_, parameter_;
  std::array<py::object, 4> dtypes_;  // by FloatKind
  py::object dtype_ = name("dtype"), is_cpu_ = name("is_cpu"), shape_ = name("shape");
  py::object is_contiguous_ = tensor_.attr("is_contiguous"), is_neg_ = tensor_.attr("is_neg"),
             data_ptr_ = tensor_.attr("data_ptr"), stride_ = tensor_.attr("stride");
};

inline bool is_numpy(py::handle one) {
  return Py_TYPE(one.ptr()) == py::detail::npy_api::get().PyArray_Type_;
}

inline std::optional<Strided> locate_numpy(py::handle one, const py::array& model,
                                           const Order& order, std::size_t item, bool writable) {
  const auto array = py::reinterpret_borrow<py::array>(one);
  const py::dtype dtype = model.dtype();
  const bool fits =
      py::detail::npy_api::get().PyArray_EquivTypes_(array.dtype().ptr(), dtype.ptr()) &&
      std::equal(array.shape(), array.shape() + array.ndim(), model.shape(),
                 model.shape() + model.ndim());
  if (!fits || (writable && !array.writeable())) return {};
  Strided found(array.data(), kind_of(dtype), item);
  for (py::ssize_t i = 0; i < array.ndim(); ++i) {
    const py::ssize_t axis = axis_at(order, i);
    if (!found.try_add_axis(array.shape()[axis], array.strides()[axis])) return {};
  }
  return found;
}

// Whether a target overlaps another array, other than by being its own source.
inline bool overlap(const std::vector<Strided>& sources, const std::vector<Strided>& targets) {
  if (targets.size() == 1 && targets[0].has_memory_of(sources[0])) return false;
  std::vector<std::pair<std::uintptr_t, std::uintptr_t>> spans;
  spans.reserve(2 * targets.size());
  for (std::size_t i = 0; i < targets.size(); ++i) {
    if (targets[i].bytes() == 0) continue;
    spans.push_back(targets[i].span());
    if (!sources[i].has_memory_of(targets[i])) spans.push_back(sources[i].span());
  }
  std::sort(spans.begin(), spans.end());
  const auto meet = [](const auto& low, const auto& high) { return low.second > high.first; };
  return std::adjacent_find(spans.begin(), spans.end(), meet) != spans.end();
}

// The shapes and dtypes of the arrays of all calls, and the order in which the vector holds each.
class ArraySpecList {
 public:
  // `viewed` is a type whose objects numpy.asarray views, such as JAX's arrays, or None.
  ArraySpecList(Arrays models, std::size_t item, py::object room, py::object viewed)
      : models_(std::move(models)),
        orders_(models_.size()),
        item_(item),
        room_(room),
        viewed_(viewed) {
    for (const py::array& one : models_) {
      is_uniform_ &= static_cast<std::size_t>(one.itemsize()) == item;
    }
  }

  bool has_seen_strided_tensor = false;

  void set_orders(std::vector<Order> orders) {
    require(orders.size() == models_.size(), "expected an order for each array");
    for (std::size_t i = 0; i < orders.size(); ++i) {
      Order axes(orders[i].empty() ? 0 : models_[i].ndim());
      std::iota(axes.begin(), axes.end(), 0);
      require(std::is_permutation(axes.begin(), axes.end(), orders[i].begin(), orders[i].end()),
              "an order must name each axis once");
    }
    orders_ = std::move(orders);
  }

  // Returns (source, target, arrays that must then get the target or None, results), or None for
  // what Python must convert or refuse. `given` and `out` are lists, or with `single` arrays.
  py::object describe(bool single, py::handle given, py::handle out, double factor, bool copy) {
    if (single && out.is(given) && factor == 1 && !copy && is_own_vector(given)) {
      return py::make_tuple(given, given, py::none(), given);
    }
    const auto leaves = [single](py::handle one) -> py::tuple {
      if (single) return py::make_tuple(one);
      return PyList_CheckExact(one.ptr()) ? owned(PyList_AsTuple(one.ptr())) : py::tuple();
    };
    const py::tuple read = leaves(given);
    if (read.size() != models_.size()) return py::none();
    py::object results = py::reinterpret_borrow<py::object>(out);
    if (out.is_none()) {
      if (!std::all_of(read.begin(), read.end(), is_numpy)) return py::none();
      results = single ? py::object(new_arrays()[0]) : new_arrays();
    }
    auto target = locate(out.is(given) ? read : leaves(results), true, 1);
    if (!target) return py::none();
    std::optional<ArrayList> source;
    if (!out.is(given)) {
      if (auto found = locate(read, false, factor)) source.emplace(std::move(*found));
      if (!source) return py::none();
    } else if (factor != 1) {
      source.emplace(scaled(target->arrays, factor), item_, false, read, room_);
    }
    return staged(std::move(source), std::move(*target), copy, results);
  }

  // Several arrays share their memory, which spares allocations and gets huge pages. JAX adopts
  // them without a copy if they begin at cache lines. A loop that keeps its loss must not keep the
  // gradients with it, so very short arrays have their own.
  py::list new_arrays() const {
    const std::size_t unit = is_uniform_ && viewed_.is_none() ? item_ : 64;
    const auto padded = [unit](std::size_t bytes) { return (bytes + unit - 1) & ~(unit - 1); };
    constexpr py::ssize_t kShort = 64;
    py::object memory;
    char* part = nullptr;
    if ((is_uniform_ && models_.size() > 1) || !viewed_.is_none()) {
      py::ssize_t n = unit / item_ - 1;
      for (const py::array& model : models_) n += padded(model.nbytes()) / item_;
      memory = array_at(nullptr, float_dtype(item_), &n, 1, {});
      part = py::detail::array_proxy(memory.ptr())->data;
      part += -reinterpret_cast<std::uintptr_t>(part) % unit;
    }
    py::list made;
    for (const py::array& model : models_) {
      const bool shares = part && model.size() > kShort;
      made.append(
          array_at(shares ? part : nullptr, model.dtype(), model.shape(), model.ndim(), memory));
      if (shares) part += padded(model.nbytes());
    }
    return made;
  }

 private:
  // It describes itself, and a view of it would cost a short step several percent.
  bool is_own_vector(py::handle array) const {
    if (!is_numpy(array) || models_.size() != 1 || models_[0].ndim() != 1) return false;
    const auto found = locate_numpy(array, models_[0], orders_[0], item_, true);
    return found && found->is_plain() && found->is_aligned();
  }

  static std::vector<Strided> scaled(std::vector<Strided> arrays, double factor) {
    for (Strided& one : arrays) one.factor = factor;
    return arrays;
  }

  // Arrays that overlap, or for which tiles do not pay, pass through the room. Without a source,
  // the target is the source.
  static py::tuple staged(std::optional<ArrayList> source, ArrayList target, bool copy,
                          const py::object& results) {
    const ArrayList& read = source ? *source : target;
    target.overlaps = overlap(read.arrays, target.arrays);
    const auto is_chosen = copy || target.overlaps
                               ? +[](const Strided&) { return true; }
                               : +[](const Strided& one) { return !one.suits_tiles(); };
    const auto needs_room = [&](const ArrayList& list) {
      return std::any_of(list.arrays.begin(), list.arrays.end(), is_chosen);
    };
    const bool is_in_place = !source || copy || target.overlaps;
    py::object from, to, pending = py::none();
    if (needs_room(read)) {
      ArrayList parts = read.with_room(is_chosen);
      copy_changed(read, parts);
      from = std::move(parts).to_python();
    } else if (source) {
      from = std::move(*source).to_python();
    }
    if (needs_room(target)) {
      to = is_in_place ? from : target.with_room(is_chosen).to_python();
      pending = py::cast(std::move(target));
    } else {
      to = std::move(target).to_python();
    }
    return py::make_tuple(from ? from : to, to, pending, results);
  }

  std::optional<ArrayList> locate(const py::tuple& leaves, bool writable, double factor) {
    if (leaves.size() != models_.size()) return {};
    std::vector<Strided> arrays;
    arrays.reserve(models_.size());
    py::object owners = leaves;
    try {
      for (py::handle leaf : leaves) {
        if (py::type::handle_of(leaf).is(viewed_)) {
          if (owners.is(leaves)) owners = py::list(leaves);
          const py::array view = py::reinterpret_borrow<py::object>(leaf);
          py::list(owners).append(leaf = view);
        }
        const py::array& model = models_[arrays.size()];
        const Order& order = orders_[arrays.size()];
        const auto one = is_numpy(leaf) ? locate_numpy(leaf, model, order, item_, writable)
                                        : locate_tensor(leaf, model, order);
        if (!one || !one->is_aligned() || (writable && one->may_overlap_itself())) return {};
        arrays.push_back(*one);
      }
    } catch (const py::error_already_set& error) {
      if (!error.matches(PyExc_Exception)) throw;
      return {};
    }
    return ArrayList(scaled(std::move(arrays), factor), item_, writable, owners, room_);
  }

  std::optional<Strided> locate_tensor(py::handle leaf, const py::array& model,
                                       const Order& order) {
    if (!tensors_) {
      PyObject* const torch = PyDict_GetItemString(PyImport_GetModuleDict(), "torch");
      if (torch == nullptr) return {};
      tensors_.emplace(torch);
    }
    const auto found = tensors_->locate(leaf, model, order, item_);
    has_seen_strided_tensor |= found && !(order.empty() && found->is_c_ordered());
    return found;
  }

  Arrays models_;
  std::vector<Order> orders_;
  std::size_t item_;
  py::object room_, viewed_;
  bool is_uniform_ = true;
  std::optional<Tensors> tensors_;
};

inline void bind(py::module_& m) {
  py::class_<ArraySpecList>(m, "ArraySpecList")
      .def(py::init<Arrays, std::size_t, py::object, py::object>())
      .def("describe", &ArraySpecList::describe)
      .def("set_orders", &ArraySpecList::set_orders)
      .def("new_arrays", &ArraySpecList::new_arrays)
      .def_readonly("has_seen_strided_tensor", &ArraySpecList::has_seen_strided_tensor);
}

}  // namespace paropt::packing
