// The bindings of kernels/low_rank/low_rank.hpp, a part of the module _native.
#pragma once

#include <pybind11/pybind11.h>

void define_low_rank(pybind11::module_& m);
