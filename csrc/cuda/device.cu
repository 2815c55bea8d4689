// The contract is in device.hpp.

#include <dlfcn.h>

#include "cuda_common.cuh"
#include "device.hpp"

namespace paropt {
namespace {

// Call a function of the driver, which the runtime has loaded; return whether it has succeeded.
// If we linked to the driver, the module could not be imported without one.
template <class... A>
bool call_driver(const char* name, A... arguments) {
  static void* const driver = dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD);
  void* const function = driver == nullptr ? nullptr : dlsym(driver, name);
  return function != nullptr && reinterpret_cast<int (*)(A...)>(function)(arguments...) == 0;
}

bool lacks_context(int device) {
  int handle = 0, active = 0;
  unsigned flags = 0;
  return call_driver("cuDeviceGet", &handle, device) &&
         call_driver("cuDevicePrimaryCtxGetState", handle, &flags, &active) && active == 0;
}

}  // namespace

int device_count() {
  int count = 0;
  // A driver that is missing, broken or a stub must not stop a job that uses only the CPUs.
  return cudaGetDeviceCount(&count) == cudaSuccess ? count : 0;
}

std::string why_no_device() {
  int count = 0;
  const cudaError_t status = cudaGetDeviceCount(&count);
  return status == cudaSuccess ? "" : cudaGetErrorString(status);
}

DeviceInfo device_info(int device) {
  cudaDeviceProp properties;
  CUDA_CHECK(cudaGetDeviceProperties(&properties, device));
  std::string uuid;
  for (const char byte : properties.uuid.bytes) {
    for (const int shift : {4, 0}) uuid += "0123456789abcdef"[byte >> shift & 15];
  }
  return {properties.name, properties.major, properties.minor, properties.totalGlobalMem, uuid};
}

int current_device() {
  int device = 0;
  CUDA_CHECK(cudaGetDevice(&device));
  return device;
}

void set_device(int device) { CUDA_CHECK(cudaSetDevice(device)); }

void restore_device(int device) {
  if (lacks_context(device) && call_driver<void*>("cuCtxSetCurrent", nullptr)) return;
  set_device(device);
}

CurrentDevice::CurrentDevice(int device) : before_(current_device()), device_(device) {
  if (device_ != before_) set_device(device_);
}

CurrentDevice::~CurrentDevice() {
  try {
    if (device_ != before_) restore_device(before_);
  } catch (const std::runtime_error&) {  // the next call reports it
  }
}

int device_of(const void* memory) {
  cudaPointerAttributes attributes;
  CUDA_CHECK(cudaPointerGetAttributes(&attributes, memory));
  if (attributes.type != cudaMemoryTypeDevice && attributes.type != cudaMemoryTypeManaged) {
    throw std::invalid_argument(
        "an array must be in memory of the GPU, got an address of the host");
  }
  return attributes.device;
}

void* allocate(std::size_t bytes) {
  void* memory = nullptr;
  CUDA_CHECK(cudaMalloc(&memory, bytes));
  return memory;
}

void deallocate(void* memory) {
  const CurrentDevice on(device_of(memory));
  CUDA_CHECK(cudaFree(memory));
}

void* allocate_pinned(std::size_t bytes) {
  void* memory = nullptr;
  CUDA_CHECK(cudaHostAlloc(&memory, bytes, cudaHostAllocPortable));
  return memory;
}

void deallocate_pinned(void* memory) { CUDA_CHECK(cudaFreeHost(memory)); }

void* create_stream(int device) {
  const CurrentDevice on(device);
  cudaStream_t stream = nullptr;
  CUDA_CHECK(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));
  return stream;
}

void destroy_stream(void* stream) {
  CUDA_CHECK(cudaStreamDestroy(static_cast<cudaStream_t>(stream)));
}

void synchronize(void* stream) {
  CUDA_CHECK(cudaStreamSynchronize(static_cast<cudaStream_t>(stream)));
}

void order(void* waiting, void* other) {
  cudaEvent_t event = nullptr;
  CUDA_CHECK(cudaEventCreateWithFlags(&event, cudaEventDisableTiming));
  cudaError_t status = cudaEventRecord(event, static_cast<cudaStream_t>(other));
  if (status == cudaSuccess) {
    status = cudaStreamWaitEvent(static_cast<cudaStream_t>(waiting), event, 0);
  }
  CUDA_CHECK(cudaEventDestroy(event));  // the runtime keeps it until it has happened
  CUDA_CHECK(status);
}

void begin_copy(void* to, const void* from, std::size_t bytes, void* stream) {
  CUDA_CHECK(
      cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, static_cast<cudaStream_t>(stream)));
}

void copy(void* to, const void* from, std::size_t bytes, void* stream) {
  begin_copy(to, from, bytes, stream);
  synchronize(stream);
}

void copy_on_device(void* to, const void* from, std::size_t bytes, void* stream) {
  CUDA_CHECK(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToDevice,
                             static_cast<cudaStream_t>(stream)));
}

void fill(void* to, int byte, std::size_t bytes, void* stream) {
  CUDA_CHECK(cudaMemsetAsync(to, byte, bytes, static_cast<cudaStream_t>(stream)));
}

}  // namespace paropt
