// The native description of a call's arrays; see paropt_hpc/kernels/array_list.py.
#pragma once

#include <pybind11/stl.h>

#include <cmath>

#include "arrays.hpp"
#include "kernels/layout/strided.hpp"
#include "kernels/sparse_allreduce/reduce.hpp"

namespace paropt::array_list {

namespace py = pybind11;

inline FloatKind kind_of(const py::dtype& floats) {
  if (floats.itemsize() == 2)
    return floats.char_() == 'e' ? FloatKind::float16 : FloatKind::bfloat16;
  require(floats.kind() == 'f' && floats.itemsize() <= 8, "expected floats of at most 64 bits");
  return floats.itemsize() == 4 ? FloatKind::float32 : FloatKind::float64;
}

inline py::dtype float_dtype(std::size_t item) {
  return item == 4 ? py::dtype::of<float>() : py::dtype::of<double>();
}

inline py::object owned(PyObject* made) {
  if (made == nullptr) throw py::error_already_set();
  return py::reinterpret_steal<py::object>(made);
}

// A C-ordered array in the memory of `base`, or in new memory if `data` is null.
inline py::array array_at(void* data, py::dtype dtype, const py::ssize_t* shape, py::ssize_t axes,
                          py::handle base, bool writable = true) {
  const auto& api = py::detail::npy_api::get();
  const int flags = data && writable ? api.NPY_ARRAY_WRITEABLE_ : 0;
  py::object made = owned(api.PyArray_NewFromDescr_(api.PyArray_Type_, dtype.release().ptr(), axes,
                                                    shape, nullptr, data, flags, nullptr));
  if (data) api.PyArray_SetBaseObject_(made.ptr(), base.inc_ref().ptr());
  return py::reinterpret_steal<py::array>(made.release());
}

inline void append(Pieces& pieces, const Strided& one) {
  one.is_plain() ? pieces.append(one.data(), one.bytes()) : pieces.append(one, one.bytes());
}

inline Strided plain_array(const void* data, std::size_t entries, std::size_t item) {
  Strided one(data, item == 4 ? FloatKind::float32 : FloatKind::float64, item);
  one.try_add_axis(entries, item);
  return one;
}

class ArrayList : public FloatPieces {
 public:
  // `owners` keeps the arrays alive, and `room` returns a NumPy vector as long as all of them.
  ArrayList(std::vector<Strided> arrays, std::size_t item, bool writable, py::object owners,
            py::object room)
      : FloatPieces{{}, item, writable}, arrays(std::move(arrays)), owners(owners), room(room) {
    for (const Strided& one : this->arrays) append(pieces, one);
  }
  ArrayList(ArrayList&&) = default;  // a copy's pieces would point into the original

  std::vector<Strided> arrays;
  py::object owners, room;
  bool overlaps = false;  // then the arrays are written in their order

  std::size_t size() const { return pieces.bytes() / item; }

  // The list in which the chosen arrays are replaced by their parts of the room; nothing is copied.
  ArrayList with_room(bool (*is_chosen)(const Strided&)) const {
    py::array vector = room();
    require(static_cast<std::size_t>(vector.nbytes()) == pieces.bytes(), "the room must fit");
    char* part = static_cast<char*>(vector.mutable_data());
    std::vector<Strided> parts = arrays;
    for (Strided& one : parts) {
      const std::size_t bytes = one.bytes();
      if (is_chosen(one)) one = plain_array(part, bytes / item, item);
      part += bytes;
    }
    return {std::move(parts), item, true, py::make_tuple(owners, vector), room};
  }

  py::array view(char* data, std::size_t bytes) const {
    const py::ssize_t n = bytes / item;
    return array_at(data, float_dtype(item), &n, 1, owners, is_writable);
  }

  // As Python sees it: one plain array is a NumPy vector.
  py::object to_python() && {
    if (pieces.is_contiguous()) return view(pieces.find(0).first, pieces.bytes());
    return py::cast(std::move(*this));
  }
};

// An argument that is an ArrayList or a NumPy vector of floats.
class Vector {
 public:
  // With an `item`, a NumPy vector of other floats is converted.
  Vector(py::handle given, bool writable, std::size_t item = 0) {
    if (py::isinstance<py::array>(given)) {
      const auto array = py::reinterpret_borrow<py::array>(given);
      if (item == 0) item = std::max<std::size_t>(4, array.itemsize());
      Strided one(array.data(), kind_of(array.dtype()), item);
      require(
          array.ndim() == 1 && one.try_add_axis(array.size(), array.strides(0)) && one.is_aligned(),
          "expected an aligned vector");
      list_ = &own_.emplace(std::vector{one}, item, array.writeable(), array, py::none());
    } else {
      list_ = &given.cast<const ArrayList&>();
    }
    require(item == 0 || item == list_->item, "the vector has floats of another width");
    require(!writable || list_->is_writable, "the vector must be writable");
  }

  const ArrayList& operator*() const { return *list_; }
  const ArrayList* operator->() const { return list_; }

 private:
  std::optional<ArrayList> own_;
  const ArrayList* list_;
};

// Copy the arrays whose memory differs, between two lists of the same forms.
inline void copy_changed(const ArrayList& source, const ArrayList& target) {
  Pieces from, to;
  for (std::size_t i = 0; i < source.arrays.size(); ++i) {
    const Strided &read = source.arrays[i], &written = target.arrays[i];
    if (read.has_memory_of(written) && read.factor == written.factor) continue;
    append(from, read), append(to, written);
  }
  unlocked([&] { copy_pieces(from, to, target.overlaps); });
}

inline void copy_vector(py::handle source, py::handle target) {
  const std::size_t item = Vector(py::isinstance<py::array>(source) ? target : source, false)->item;
  const Vector from(source, false, item), to(target, true, item);
  require(from->size() == to->size(), "the vectors must have the same length");
  if (from->room.is(to->room)) return copy_changed(*from, *to);  // so they have the same forms
  unlocked([&] { copy_pieces(from->pieces, to->pieces, to->overlaps); });
}

inline py::array take(const ArrayList& list, const Array<std::int64_t>& places) {
  py::array values(float_dtype(list.item), places.size());
  for (py::ssize_t i = 0; i < places.size(); ++i) {
    const std::size_t place = places.data()[i];
    require(place < list.size(), "a place is outside the vector");
    list.pieces.read(place * list.item, list.item, values.mutable_data(i));
  }
  return values;
}

inline py::array read(const ArrayList& list, std::size_t first, std::size_t count) {
  require(first <= list.size() && count <= list.size() - first, "the range is outside the vector");
  py::array values(float_dtype(list.item), static_cast<py::ssize_t>(count));
  list.pieces.read(first * list.item, count * list.item, values.mutable_data());
  return values;
}

inline py::list views(const ArrayList& list) {
  require(list.pieces.is_plain(), "the arrays must be plain");
  py::list found;
  list.pieces.for_each(0, list.pieces.bytes(), [&](char* data, std::size_t, std::size_t bytes) {
    found.append(list.view(data, bytes));
  });
  return found;
}

inline py::object plain(const py::object& self) {
  const auto& list = self.cast<const ArrayList&>();
  if (list.pieces.is_plain()) return self;
  return list.with_room([](const Strided& one) { return !one.is_plain(); }).to_python();
}

// The list that has a gap after each array. `sizes` are those of the arrays and the gaps in turn,
// and `gaps` is the memory of all gaps.
inline ArrayList with_gaps(py::handle given, const Array<std::int64_t>& sizes,
                           const py::array& gaps, const py::object& room) {
  const Vector vector(given, false);
  const std::size_t item = vector->item, count = sizes.size() / 2;
  const bool is_joined = vector->arrays.size() != count;
  require(!is_joined || vector->pieces.is_contiguous(), "expected a contiguous vector");
  const char* const memory[] = {vector->arrays[0].data(), static_cast<const char*>(gaps.data())};
  std::size_t used[2] = {};
  std::vector<Strided> parts;
  parts.reserve(2 * count);
  for (std::size_t i = 0; i < 2 * count; ++i) {
    const std::size_t size = sizes.data()[i], at = std::exchange(used[i % 2], used[i % 2] + size);
    parts.push_back(i % 2 || is_joined ? plain_array(memory[i % 2] + at * item, size, item)
                                       : vector->arrays[i / 2]);
  }
  require(used[0] == vector->size() && used[1] * item == static_cast<std::size_t>(gaps.nbytes()),
          "the sizes must fit the vector and the gaps");
  return {std::move(parts), item, vector->is_writable, py::make_tuple(given, gaps), room};
}

inline int worst_entry_of(py::handle given,
                          const std::vector<std::pair<std::size_t, double>>& limits,
                          std::size_t stride) {
  const Vector vector(given, false);
  const auto judge = vector->item == 4 ? worst_entry<float> : worst_entry<double>;
  const py::gil_scoped_release release;
  std::size_t first = 0;
  int worst = 0;
  for (const auto& [count, limit] : limits) {
    require(stride > 0 && count <= vector->size() - first, "the limits must fit the vector");
    worst = std::max(worst, judge(vector->pieces, first, first + count, stride, limit));
    first += count;
  }
  return worst;
}

inline void bind(py::module_& m) {
  using List = const ArrayList&;
  py::class_<ArrayList>(m, "ArrayList")
      .def_property_readonly("size", &ArrayList::size)
      .def_property_readonly("dtype", [](List list) { return float_dtype(list.item); })
      .def_property_readonly("float_pieces",
                             [](List list) {
                               return py::capsule(static_cast<const FloatPieces*>(&list),
                                                  kFloatPiecesName);
                             })
      .def("room", [](List list) { return list.room(); })
      .def("plain", &plain)
      .def("views", &views)
      .def("read", &read)
      .def("take", &take);
  m.def("copy_vector", &copy_vector);
  m.def("with_gaps", &with_gaps);
  m.def("worst_entry", &worst_entry_of);
}

}  // namespace paropt::array_list
