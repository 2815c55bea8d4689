// The contract is in device.hpp.

#include <dlfcn.h>

#include <cstring>

#include "capture.hpp"
#include "cuda_common.cuh"
#include "device.hpp"

namespace paropt {
namespace {

// Null without a driver. If we linked to it, the module could not be imported without one.
void* driver_function(const char* name) {
  static const int devices = device_count();  // lets the runtime load it
  static void* const driver = devices ? dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD) : nullptr;
  return driver == nullptr ? nullptr : dlsym(driver, name);
}

// Return whether the call has succeeded.
template <class... A>
bool call_driver(void* function, A... arguments) {
  return function != nullptr && reinterpret_cast<int (*)(A...)>(function)(arguments...) == 0;
}

bool lacks_context(int device) {
  int handle = 0, active = 0;
  unsigned flags = 0;
  return call_driver(driver_function("cuDeviceGet"), &handle, device) &&
         call_driver(driver_function("cuDevicePrimaryCtxGetState"), handle, &flags, &active) &&
         active == 0;
}

bool thread_lacks_context() {
  static void* const get_current = driver_function("cuCtxGetCurrent");
  void* context = nullptr;
  return call_driver(get_current, &context) && context == nullptr;
}

// Without a context the runtime would choose a device, perhaps the one that restore_device has
// left.
void require_context() {
  if (thread_lacks_context()) set_device(0);
}

// While it exists, this thread may allocate, free and ask for events although a stream is being
// captured. By default such a call ruins the capture, even if Python's collector has made it.
class BesideCaptures {
 public:
  BesideCaptures() { cudaThreadExchangeStreamCaptureMode(&mode_); }
  ~BesideCaptures() { cudaThreadExchangeStreamCaptureMode(&mode_); }
  BesideCaptures(const BesideCaptures&) = delete;
  BesideCaptures& operator=(const BesideCaptures&) = delete;

 private:
  cudaStreamCaptureMode mode_ = cudaStreamCaptureModeRelaxed;
};

// Nearly the most that the arguments of a kernel may have on all GPUs.
struct Parcel {
  static constexpr std::size_t kBytes = 4000;
  std::uint32_t words[kBytes / 4];
};

__global__ void __launch_bounds__(kThreads)
    upload_kernel(std::uint8_t* to, unsigned bytes, Parcel parcel) {
  for (unsigned i = grid_thread(); i < bytes; i += grid_threads()) {
    to[i] = parcel.words[i / 4] >> i % 4 * 8;
  }
}

__global__ void __launch_bounds__(kThreads)
    download_kernel(std::uint8_t* to, const std::uint8_t* from, unsigned bytes) {
  for (unsigned i = threadIdx.x; i < bytes; i += kThreads) to[i] = from[i];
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
  if (!thread_lacks_context()) CUDA_CHECK(cudaGetDevice(&device));
  return device;
}

void set_device(int device) { CUDA_CHECK(cudaSetDevice(device)); }

void restore_device(int device) {
  if (lacks_context(device) && call_driver<void*>(driver_function("cuCtxSetCurrent"), nullptr))
    return;
  set_device(device);
}

CurrentDevice::CurrentDevice(int device) : before_(current_device()), device_(device) {
  device_ != before_ ? set_device(device_) : require_context();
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

void refuse_capture(void* stream) {
  require_context();
  cudaStreamCaptureStatus capture = cudaStreamCaptureStatusNone;
  const cudaError_t status = cudaStreamIsCapturing(static_cast<cudaStream_t>(stream), &capture);
  // With this error, the default stream would wait for another one that is being captured.
  if (status != cudaErrorStreamCaptureImplicit) CUDA_CHECK(status);
  if (status == cudaSuccess && capture == cudaStreamCaptureStatusNone) return;
  throw CaptureError(
      "this call needs the host, so it must be outside a CUDA graph, but its stream is being "
      "captured; end the capture before it, and call it after each replay");
}

std::size_t free_bytes() {
  std::size_t free = 0, total = 0;
  CUDA_CHECK(cudaMemGetInfo(&free, &total));
  return free;
}

void* allocate(std::size_t bytes) {
  const BesideCaptures beside;
  void* memory = nullptr;
  const cudaError_t status = cudaMalloc(&memory, bytes);
  if (status == cudaErrorMemoryAllocation) return cudaGetLastError(), nullptr;
  CUDA_CHECK(status);
  return memory;
}

void deallocate(void* memory) {
  const CurrentDevice on(device_of(memory));
  const BesideCaptures beside;
  CUDA_CHECK(cudaFree(memory));
}

void* allocate_pinned(std::size_t bytes) {
  require_context();
  const BesideCaptures beside;
  void* memory = nullptr;
  CUDA_CHECK(cudaHostAlloc(&memory, bytes, cudaHostAllocPortable));
  return memory;
}

void deallocate_pinned(void* memory) {
  const BesideCaptures beside;
  CUDA_CHECK(cudaFreeHost(memory));
}

void* create_stream(int device) {
  const CurrentDevice on(device);
  cudaStream_t stream = nullptr;
  CUDA_CHECK(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));
  return stream;
}

void destroy_stream(void* stream) {
  require_context();
  CUDA_CHECK(cudaStreamDestroy(static_cast<cudaStream_t>(stream)));
}

void synchronize(void* stream) {
  refuse_capture(stream);
  CUDA_CHECK(cudaStreamSynchronize(static_cast<cudaStream_t>(stream)));
}

void* create_event(bool is_timed) {
  require_context();
  cudaEvent_t event = nullptr;
  CUDA_CHECK(cudaEventCreateWithFlags(&event, is_timed ? 0 : cudaEventDisableTiming));
  return event;
}

void destroy_event(void* event) { CUDA_CHECK(cudaEventDestroy(static_cast<cudaEvent_t>(event))); }

void record(void* event, void* stream) {
  CUDA_CHECK(cudaEventRecord(static_cast<cudaEvent_t>(event), static_cast<cudaStream_t>(stream)));
}

void follow(void* stream, void* event) {
  CUDA_CHECK(
      cudaStreamWaitEvent(static_cast<cudaStream_t>(stream), static_cast<cudaEvent_t>(event), 0));
}

bool has_happened(void* event) {
  const BesideCaptures beside;
  const cudaError_t status = cudaEventQuery(static_cast<cudaEvent_t>(event));
  if (status == cudaErrorNotReady) return false;
  CUDA_CHECK(status);
  return true;
}

void await_event(void* event) { CUDA_CHECK(cudaEventSynchronize(static_cast<cudaEvent_t>(event))); }

double seconds_between(void* first, void* second) {
  float milliseconds = 0;
  CUDA_CHECK(cudaEventElapsedTime(&milliseconds, static_cast<cudaEvent_t>(first),
                                  static_cast<cudaEvent_t>(second)));
  return milliseconds / 1e3;
}

void begin_copy(void* to, const void* from, std::size_t bytes, void* stream) {
  require_context();
  CUDA_CHECK(
      cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, static_cast<cudaStream_t>(stream)));
}

void begin_upload(void* to, const void* from, std::size_t bytes, void* stream) {
  Parcel parcel = {};
  for (std::size_t at = 0; at < bytes; at += Parcel::kBytes) {
    const std::size_t size = std::min(bytes - at, Parcel::kBytes);
    std::memcpy(parcel.words, static_cast<const char*>(from) + at, size);
    launch(upload_kernel, grid_for(ceil_div(size, kThreads)), static_cast<cudaStream_t>(stream),
           static_cast<std::uint8_t*>(to) + at, size, parcel);
  }
}

void begin_download(void* to, const void* from, std::size_t bytes, void* stream) {
  launch(download_kernel, 1, static_cast<cudaStream_t>(stream), static_cast<std::uint8_t*>(to),
         static_cast<const std::uint8_t*>(from), bytes);
}

void copy(void* to, const void* from, std::size_t bytes, void* stream) {
  refuse_capture(stream);
  begin_copy(to, from, bytes, stream);
  synchronize(stream);
}

void fill(void* to, int byte, std::size_t bytes, void* stream) {
  CUDA_CHECK(cudaMemsetAsync(to, byte, bytes, static_cast<cudaStream_t>(stream)));
}

}  // namespace paropt
