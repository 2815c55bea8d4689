// Kernels run on the PTX interpreter, without its checks for races.
#include "kernels.hpp"

#include "../emulation/ptx/launch.hpp"
#include "../emulation/ptx/library_arithmetic.hpp"

namespace emulated {

struct Module {
  ptx::Module code;
  int device;
};

struct Kernel {
  const std::string& name;
  const ptx::Kernel& code;
  int device;
};

namespace {

struct QueuedLaunch {
  const Kernel& kernel;
  ptx::Extent grid, block;
  Word shared_bytes;
  int device;
  std::vector<std::string> arguments;

  bool operator()() {
    ptx::Device gpu;
    gpu.checks_races = gpu.is_strict = false;
    for (const auto& [address, one] : allocations) {
      if (one.is_visible_to(device)) gpu.global.add(address, one.data, one.size, true);
    }
    std::vector<void*> pointers;
    for (std::string& one : arguments) pointers.push_back(one.data());
    try {
      ptx::Launch(gpu, kernel.code, block, shared_bytes, pointers.data()).run(grid);
    } catch (const ptx::Error& error) {
      report(error.what() + (" on GPU " + std::to_string(device)) + " in " + kernel.name);
      sticky_error = std::strstr(error.what(), "out of bounds") ? cudaErrorIllegalAddress
                     : std::strstr(error.what(), "misaligned")  ? cudaErrorMisalignedAddress
                                                                : cudaErrorLaunchFailure;
    }
    counts.kernel_bytes += gpu.accessed;
    trace(std::to_string(gpu.accessed) + " bytes accessed by " + kernel.name);
    return true;
  }

  bool fits() const {
    for (int axis = 0; axis < 3; ++axis) {
      if (grid[axis] > unsigned(attribute(cudaDevAttrMaxGridDimX + axis))) return false;
      if (block[axis] > unsigned(attribute(cudaDevAttrMaxBlockDimX + axis))) return false;
    }
    const Word threads = ptx::volume(block);
    return ptx::volume(grid) > 0 && threads > 0 && threads <= kMostThreads &&
           shared_bytes <= kSharedBytes;
  }
};

template <class Read>
auto parsed(Read read) {
  try {
    return read();
  } catch (const std::exception& error) {
    report(error.what());
    throw Refusal{cudaErrorInvalidPtx};
  }
}

}  // namespace

Module* load_module(std::string_view text, int device) {
  require(text.find(".version") != text.npos, cudaErrorNoKernelImageForDevice,
          "only PTX can be run, not machine code");
  return parsed([&] { return new Module{{text, ptx::library_operation}, device}; });
}

Kernel* kernel_of(Module* module, const std::string& name) {
  const auto* found = parsed([&] { return module->code.kernel(name); });
  require(found != nullptr, cudaErrorSymbolNotFound);
  return new Kernel{found->first, found->second, module->device};
}

void launch(const Kernel* kernel, dim3 grid, dim3 block, Word shared_bytes, cudaStream_t handle,
            void** arguments) {
  const int device = current_device();
  Stream& stream = stream_of(handle);
  require(stream.device == device && (kernel->device == device || kernel->device == kAllDevices),
          cudaErrorInvalidResourceHandle, "the stream and the kernel must be of the current GPU");
  QueuedLaunch queued = {
      *kernel, {grid.x, grid.y, grid.z}, {block.x, block.y, block.z}, shared_bytes, device};
  require(queued.fits(), cudaErrorInvalidValue, "the launch is empty or too large");
  for (const ptx::Variable& one : kernel->code.variables) {
    if (one.owner != ptx::Variable::kLaunch) break;
    queued.arguments.emplace_back(static_cast<char*>(*arguments++), one.size);
  }
  ++counts.launches, trace("launch of " + kernel->name);
  enqueue(stream, {std::move(queued)});
}

}  // namespace emulated
