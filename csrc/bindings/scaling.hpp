// The bindings of kernels/scaling.hpp, a part of the module _native.
#pragma once

#include <pybind11/pybind11.h>

void define_scaling(pybind11::module_& m);
