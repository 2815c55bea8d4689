// Checked access to NumPy arrays, for the bindings.
#pragma once

#include <pybind11/numpy.h>

#include <cstdint>
#include <optional>
#include <type_traits>
#include <vector>

#include "base/common.hpp"

template <class T>
using Array = pybind11::array_t<T, pybind11::array::c_style>;
using Arrays = std::vector<pybind11::array>;

inline void require(bool fine, const char* what) {
  if (!fine) throw pybind11::value_error(what);
}

// Run a kernel without the GIL.
template <class Call>
auto unlocked(Call call) {
  const pybind11::gil_scoped_release release;
  return call();
}

// The n entries of an array, which must be writable unless T is const; null for None.
template <class T>
T* entries(std::optional<pybind11::array> array, std::size_t n) {
  if (!array) return nullptr;
  if (array->itemsize() != sizeof(T) || static_cast<std::size_t>(array->size()) != n ||
      (array->flags() & pybind11::array::c_style) == 0 ||
      reinterpret_cast<std::uintptr_t>(array->data()) % alignof(T) != 0) {
    throw pybind11::value_error(
        "arrays must be contiguous, aligned, and of the right type and length");
  }
  if constexpr (std::is_const_v<T>) return static_cast<T*>(array->data());
  return static_cast<T*>(array->mutable_data());
}

// Call f with a number of the type of the gradient.
template <class F>
void with_type(const std::vector<pybind11::array>& gradient, F f) {
  if (gradient.empty() || gradient[0].itemsize() == sizeof(float)) return f(float{});
  gradient[0].dtype().char_() == 'e' ? f(paropt::Float16{}) : f(paropt::BFloat16{});
}
