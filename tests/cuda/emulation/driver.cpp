// A stand-in for libcuda.so.1, which interprets the PTX that NVRTC has compiled. It refuses what
// NVIDIA's documentation says that the driver refuses. Its memory is the host's.
#include <mutex>

#include "ptx/launch.hpp"

extern "C" {
// For the tests: a fault to imitate, and what the launches so far have done.
enum Fault { kNone, kRefusesImage, kRefusesLaunch, kBreaksContext };
std::size_t stand_in_fault = kNone, stand_in_is_broken = 0, stand_in_checks_races = 1;
std::size_t stand_in_capability = 76;  // no GPU has it, so NVRTC answers with PTX for sm_75
std::size_t stand_in_launches = 0, stand_in_bytes = 0;
void* stand_in_stream = nullptr;
}

namespace {

enum Result {
  kSuccess = 0,
  kInvalidValue = 1,
  kNotInitialized = 3,
  kInvalidDevice = 101,
  kInvalidImage = 200,
  kInvalidContext = 201,
  kNotFound = 500,
  kLaunchFailed = 719,
  kUnknown = 999,
};

bool initialized = false;
char primary_context;
thread_local std::vector<void*> contexts;
ptx::Device gpu;
std::mutex memory_mutex;  // any thread may free a tensor
std::string finding;      // of the interpreter

int status_of_context() {
  if (!initialized) return kNotInitialized;
  if (stand_in_is_broken) return kLaunchFailed;
  return !contexts.empty() && contexts.back() == &primary_context ? kSuccess : kInvalidContext;
}

int status_of(int device) {
  return !initialized ? kNotInitialized : device == 0 ? kSuccess : kInvalidDevice;
}

}  // namespace

extern "C" {

int cuInit(unsigned flags) { return (initialized = flags == 0) ? kSuccess : kInvalidValue; }

int cuGetErrorString(int error, const char** text) {
  *text = error == kLaunchFailed ? "unspecified launch failure" : "refused by the stand-in";
  if (error == kUnknown) *text = finding.c_str();
  return kSuccess;
}

int cuDeviceGet(int* device, int ordinal) { return status_of(*device = ordinal); }

int cuDeviceGetAttribute(int* value, int attribute, int device) {
  const std::map<int, int> known = {
      {16, 1}, {75, stand_in_capability / 10}, {76, stand_in_capability % 10}};
  if (known.count(attribute) == 0) return kInvalidValue;
  *value = known.at(attribute);
  return status_of(device);
}

int cuDevicePrimaryCtxRetain(void** context, int device) {
  *context = &primary_context;
  return status_of(device);
}

int cuCtxPushCurrent_v2(void* context) {
  if (context != &primary_context) return kInvalidContext;
  contexts.push_back(context);
  return kSuccess;
}

int cuCtxPopCurrent_v2(void** context) {
  if (contexts.empty()) return kInvalidContext;
  *context = contexts.back();
  contexts.pop_back();
  return kSuccess;
}

int stand_in_contexts() { return static_cast<int>(contexts.size()); }

void stand_in_allow(ptx::Word address, ptx::Word size) {
  const std::lock_guard lock(memory_mutex);
  gpu.global.regions.erase(address);
  if (size > 0) gpu.global.add(address, reinterpret_cast<void*>(address), size, true);
}

ptx::Word stand_in_next_touched() {
  return gpu.touched.empty() ? 0 : gpu.touched.extract(gpu.touched.begin()).value();
}

int cuModuleLoadData(void** module, const void* image) {
  if (const int status = status_of_context()) return status;
  if (stand_in_fault == kRefusesImage) return kInvalidImage;
  try {
    *module = new ptx::Module(static_cast<const char*>(image), ptx::exact_operation);
  } catch (const std::exception& error) {
    return finding = error.what(), kUnknown;
  }
  return kSuccess;
}

int cuModuleGetFunction(void** function, void* module, const char* name) {
  if (const int status = status_of_context()) return status;
  try {
    *function = static_cast<ptx::Module*>(module)->kernel(name);
  } catch (const std::exception& error) {
    return finding = error.what(), kUnknown;
  }
  return *function == nullptr ? kNotFound : kSuccess;
}

int cuLaunchKernel(void* function, unsigned grid_x, unsigned grid_y, unsigned grid_z,
                   unsigned block_x, unsigned block_y, unsigned block_z, unsigned shared_bytes,
                   void* stream, void** arguments, void** extra) {
  if (const int status = status_of_context()) return status;
  if (stand_in_fault == kBreaksContext) return stand_in_is_broken = 1, kLaunchFailed;
  const bool is_flat = grid_x > 0 && grid_y * grid_z * block_y * block_z == 1;
  if (stand_in_fault == kRefusesLaunch || extra != nullptr || !is_flat || shared_bytes > 0) {
    return kInvalidValue;
  }
  const std::lock_guard lock(memory_mutex);
  const auto& [name, kernel] = *static_cast<ptx::Module::Named*>(function);
  gpu.checks_races = stand_in_checks_races;
  try {
    ptx::Launch(gpu, kernel, {block_x, 1, 1}, 0, arguments).run({grid_x, 1, 1});
  } catch (const ptx::Error& error) {
    return finding = error.what() + (" in " + name), kUnknown;
  }
  ++stand_in_launches, stand_in_stream = stream, stand_in_bytes = gpu.traffic;
  return kSuccess;
}

}  // extern "C"
