// A stand-in for libcuda.so.1. It loads what NVRTC has compiled, and runs the emulated kernel of
// the same name with the arguments that it is given. It refuses what NVIDIA's documentation says
// that the driver refuses. Its memory is the host's.
#include <cxxabi.h>
#include <elf.h>

#include <algorithm>
#include <functional>
#include <string_view>

#include "cuda/few_bits.cu"

extern "C" {
// For the tests: a fault to imitate, and what the launches so far have done.
enum Fault { kNone, kRefusesImage, kRefusesLaunch, kComputesWrongly, kBreaksContext };
int stand_in_fault = kNone, stand_in_is_broken = 0;
std::size_t stand_in_launches = 0, stand_in_bytes = 0;
void* stand_in_stream = nullptr;
}

namespace {

using namespace paropt;
using namespace paropt::cuda::few_bits_kernels;

enum Result {
  kSuccess = 0,
  kInvalidValue = 1,
  kNotInitialized = 3,
  kInvalidDevice = 101,
  kInvalidImage = 200,
  kInvalidContext = 201,
  kNotFound = 500,
  kLaunchFailed = 719,
};

bool initialized = false;
char primary_context;
thread_local std::vector<void*> contexts;

using Kernel = std::function<cudaError_t(const cudaLaunchConfig_t&, void**)>;

// `moved` takes the kernel's arguments, and returns the bytes that it reads and writes.
template <class... P, class Moved, std::size_t... kIndex>
Kernel wrapped(void (*kernel)(P...), Moved moved, std::index_sequence<kIndex...>) {
  return [=](const cudaLaunchConfig_t& config, void** given) {
    stand_in_bytes += moved(*static_cast<P*>(given[kIndex])...);
    return cudaLaunchKernelEx(&config, kernel, *static_cast<P*>(given[kIndex])...);
  };
}

template <int kBits>
std::size_t message_bytes(std::size_t n) {
  return ceil_div(n, kRow) * Layout<kBits>::kBytes;
}

template <int kBits, class T>
void add_type(std::map<std::string, Kernel>& all, const std::string& type) {
  const std::string arguments = "_kernel<" + std::to_string(kBits) + ", " + type + ">(";
  all["encode" + arguments] = wrapped(
      encode_kernel<kBits, T>,
      [](auto, std::size_t n, auto* residual, auto, auto) {
        return n * (sizeof(T) + 2 + (residual ? 4 : 0)) + message_bytes<kBits>(n);
      },
      std::make_index_sequence<5>{});
  all["decode" + arguments] = wrapped(
      decode_kernel<kBits, T>,
      [](Messages messages, auto, auto, auto, std::size_t n) {
        return n * (sizeof(T) + 4) + messages.count * message_bytes<kBits>(n);
      },
      std::make_index_sequence<5>{});
}

template <int kBits>
void add_bits(std::map<std::string, Kernel>& all) {
  add_type<kBits, float>(all, "float");
  add_type<kBits, Float16>(all, "paropt::Float16");
  add_type<kBits, BFloat16>(all, "paropt::BFloat16");
  all["combine_kernel<" + std::to_string(kBits) + ">("] = wrapped(
      combine_kernel<kBits>,
      [](Messages messages, auto* residual, auto, std::size_t rows, auto) {
        const std::size_t n = rows * kRow;
        return n * (2 + (residual ? 4 : 0)) + (messages.count + 1) * message_bytes<kBits>(n);
      },
      std::make_index_sequence<5>{});
}

// By a part of their demangled names.
std::map<std::string, Kernel>& kernels() {
  static std::map<std::string, Kernel> all;
  if (all.empty()) add_bits<2>(all), add_bits<3>(all), add_bits<4>(all), add_bits<8>(all);
  return all;
}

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
  return kSuccess;
}

int cuDeviceGet(int* device, int ordinal) { return status_of(*device = ordinal); }

int cuDeviceGetAttribute(int* value, int attribute, int device) {
  const std::map<int, int> known = {{16, 1}, {75, 8}, {76, 6}};  // one multiprocessor, sm_86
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

int cuModuleLoadData(void** module, const void* image) {
  if (const int status = status_of_context()) return status;
  const auto* header = static_cast<const Elf64_Ehdr*>(image);
  if (stand_in_fault == kRefusesImage || std::memcmp(image, ELFMAG, SELFMAG) != 0 ||
      header->e_machine != EM_CUDA) {
    return kInvalidImage;
  }
  *module = new std::string(static_cast<const char*>(image), header->e_shoff);
  return kSuccess;
}

int cuModuleGetFunction(void** function, void* module, const char* name) {
  if (const int status = status_of_context()) return status;
  const std::string_view symbol(name, std::strlen(name) + 1);
  if (static_cast<std::string*>(module)->find(symbol) == std::string::npos) return kNotFound;
  const std::unique_ptr<char, void (*)(void*)> readable(
      abi::__cxa_demangle(name, nullptr, nullptr, nullptr), std::free);
  for (auto& [key, kernel] : kernels()) {
    if (readable && std::strstr(readable.get(), key.c_str())) return *function = &kernel, kSuccess;
  }
  return kNotFound;
}

int cuLaunchKernel(void* function, unsigned grid_x, unsigned grid_y, unsigned grid_z,
                   unsigned block_x, unsigned block_y, unsigned block_z, unsigned shared_bytes,
                   void* stream, void** arguments, void** extra) {
  if (const int status = status_of_context()) return status;
  if (stand_in_fault == kBreaksContext) return stand_in_is_broken = 1, kLaunchFailed;
  if (stand_in_fault == kRefusesLaunch || extra != nullptr || block_x != kThreads) {
    return kInvalidValue;
  }
  auto* kernel = static_cast<Kernel*>(function);
  if (stand_in_fault == kComputesWrongly &&
      kernel == &kernels()["decode_kernel<8, paropt::BFloat16>("]) {
    kernel = &kernels()["decode_kernel<8, paropt::Float16>("];
  }
  ++stand_in_launches, stand_in_stream = stream;
  const cudaLaunchConfig_t config = {
      {grid_x, grid_y, grid_z}, {block_x, block_y, block_z}, shared_bytes, nullptr, nullptr, 0};
  return (*kernel)(config, arguments) == cudaSuccess ? kSuccess : kInvalidValue;
}

}  // extern "C"
