// The bindings of kernels/topk/block_sync.hpp, a part of the module _native.
#pragma once

#include <pybind11/pybind11.h>

void define_block_sync(pybind11::module_& m);
