// Modules of PTX, and launches of their kernels.
#pragma once

#include <string_view>

#include "memory.hpp"

namespace emulated {

struct Module;
struct Kernel;

// A module belongs to the context of one device, and a library to kAllDevices.
Module* load_module(std::string_view text, int device);
Kernel* kernel_of(Module* module, const std::string& name);

// The arguments are copied at once.
void launch(const Kernel* kernel, dim3 grid, dim3 block, Word shared_bytes, cudaStream_t stream,
            void** arguments);

}  // namespace emulated
