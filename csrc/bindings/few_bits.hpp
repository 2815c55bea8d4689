// The bindings of kernels/quantization/few_bits.hpp, a part of the module _native.
#pragma once

#include <pybind11/pybind11.h>

void define_few_bits(pybind11::module_& m);
