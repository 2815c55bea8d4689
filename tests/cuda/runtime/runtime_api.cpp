// The calls of CUDA's runtime. The compiler compares each with NVIDIA's declaration.
#include <cuda.h>
#include <fatbinary_section.h>

#include <utility>

#include "kernels.hpp"

using namespace emulated;

namespace {

thread_local cudaError_t last_error = cudaSuccess;
Word release_threshold = 0;  // of all pools

cudaError_t remembered(int status) {
  const auto error = static_cast<cudaError_t>(status);
  return error == cudaSuccess || error == cudaErrorNotReady ? error : last_error = error;
}

// What nvcc's code registers when it is loaded. The PTX is read at the first launch.
struct Image {
  const char* text;
  Module* module;
};

struct Registered {
  Image* image;
  const char* name;
  Kernel* kernel;
};

auto& registered = *new std::map<const void*, Registered>;

Kernel* registered_kernel(const void* function) {
  require(registered.count(function), cudaErrorInvalidDeviceFunction);
  auto& [image, name, kernel] = registered[function];
  if (image->module == nullptr) image->module = load_module(image->text, kAllDevices);
  return kernel != nullptr ? kernel : kernel = kernel_of(image->module, name);
}

cudaPointerAttributes attributes_of(Address at) {
  ++counts.pointer_queries;
  const Allocation* found = allocation_at(at);
  if (found == nullptr)
    return {cudaMemoryTypeUnregistered, cudaInvalidDeviceId, nullptr, at.pointer()};
  if (is_managed(at)) return {cudaMemoryTypeManaged, found->device, at.pointer(), at.pointer()};
  if (!is_on_device(at)) return {cudaMemoryTypeHost, found->device, at.pointer(), at.pointer()};
  return {cudaMemoryTypeDevice, found->device,
          found->is_visible_to(selected_device()) ? at.pointer() : nullptr};
}

bool is_ours() { return calling_module().find("paropt_hpc._cuda") != std::string::npos; }

// "Any CUDA API call may block", also until a callback has run, which in Python needs the GIL. The
// error lasts, since a destructor ignores it.
void require_released_gil() {
  static const auto holds = reinterpret_cast<int (*)()>(dlsym(RTLD_DEFAULT, "PyGILState_Check"));
  if (holds == nullptr || !holds() || !is_ours()) return;
  require(false, sticky_error = cudaErrorLaunchFailure, "may hang: the caller holds the GIL");
}

}  // namespace

#define QUERY(...)                            \
  caller = __builtin_return_address(0);       \
  return remembered(status_of(__func__, [&] { \
    is_initialized = true;                    \
    __VA_ARGS__;                              \
  }))
// All other calls create a context if the thread has none.
#define RUNTIME(...) QUERY(require_released_gil(); set_device(selected_device()); __VA_ARGS__)
#define NAMED(error) \
  case error:        \
    return #error

extern "C" {

const char* cudaGetErrorName(cudaError_t error) {
  switch (error) {
    NAMED(cudaSuccess);
    NAMED(cudaErrorInvalidValue);
    NAMED(cudaErrorMemoryAllocation);
    NAMED(cudaErrorInitializationError);
    NAMED(cudaErrorDevicesUnavailable);
    NAMED(cudaErrorNoDevice);
    NAMED(cudaErrorInvalidDevice);
    NAMED(cudaErrorDeviceUninitialized);
    NAMED(cudaErrorNoKernelImageForDevice);
    NAMED(cudaErrorInvalidPtx);
    NAMED(cudaErrorInvalidResourceHandle);
    NAMED(cudaErrorNotReady);
    NAMED(cudaErrorIllegalAddress);
    NAMED(cudaErrorMisalignedAddress);
    NAMED(cudaErrorLaunchFailure);
    NAMED(cudaErrorNotSupported);
    NAMED(cudaErrorStreamCaptureUnsupported);
    NAMED(cudaErrorStreamCaptureInvalidated);
    NAMED(cudaErrorStreamCaptureImplicit);
    NAMED(cudaErrorCapturedEvent);
    default:
      return "unrecognized error code";
  }
}
const char* cudaGetErrorString(cudaError_t error) {
  return error == cudaErrorMemoryAllocation ? "out of memory" : cudaGetErrorName(error);
}
cudaError_t cudaPeekAtLastError() { return last_error; }
cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

// ---- devices ----

cudaError_t cudaDriverGetVersion(int* version) { QUERY(*version = kVersion); }
cudaError_t cudaRuntimeGetVersion(int* version) { QUERY(*version = kVersion); }
cudaError_t cudaGetDeviceCount(int* count) { QUERY(*count = device_count()); }
cudaError_t cudaGetDevice(int* device) { QUERY(*device = checked(selected_device())); }
cudaError_t cudaSetDevice(int device) {
  QUERY(set_device(device), last_device_of_module[calling_module()] = device);
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* found, int device) {
  QUERY(*found = properties(device));
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr which, int device) {
  QUERY(checked(device), *value = attribute(which));
}
cudaError_t cudaDeviceGetPCIBusId(char* text, int size, int device) {
  QUERY(std::snprintf(text, size, "0000:%02X:00.0", properties(device).pciBusID));
}
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { QUERY(*can = 0); }
cudaError_t cudaDeviceEnablePeerAccess(int, unsigned) { return remembered(cudaErrorInvalidDevice); }
cudaError_t cudaDeviceSynchronize() { RUNTIME(synchronize_device(current_device())); }

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned version,
                                             unsigned long long flags,
                                             cudaDriverEntryPointQueryResult* result) {
  is_initialized = true;
  return remembered(cuGetProcAddress(name, function, version, flags,
                                     reinterpret_cast<CUdriverProcAddressQueryResult*>(result)));
}

// ---- memory ----

cudaError_t cudaMalloc(void** made, size_t size) {
  RUNTIME(*made = allocate(Allocation::kDevice, size).pointer());
}
cudaError_t cudaMallocManaged(void** made, size_t size, unsigned) {
  RUNTIME(*made = allocate(Allocation::kManaged, size).pointer());
}
cudaError_t cudaMallocAsync(void** made, size_t size, cudaStream_t) {
  RUNTIME(*made = allocate_from_pool(size).pointer());
}
// Unlike the real one, it waits.
cudaError_t cudaFreeAsync(void* at, cudaStream_t) { RUNTIME(release(Allocation::kDevice, at)); }
// Each GPU has its default pool, and no other.
cudaError_t cudaDeviceGetDefaultMemPool(cudaMemPool_t* pool, int device) {
  QUERY(*pool = reinterpret_cast<cudaMemPool_t>(&contexts[checked(device)]));
}
cudaError_t cudaDeviceGetMemPool(cudaMemPool_t* pool, int device) {
  return cudaDeviceGetDefaultMemPool(pool, device);
}
cudaError_t cudaDeviceSetMemPool(int device, cudaMemPool_t pool) {
  QUERY(require(pool == reinterpret_cast<cudaMemPool_t>(&contexts[checked(device)]),
                cudaErrorInvalidValue));
}
// A pool keeps nothing that is freed, whatever its threshold.
cudaError_t cudaMemPoolSetAttribute(cudaMemPool_t, cudaMemPoolAttr which, void* value) {
  QUERY(require(which == cudaMemPoolAttrReleaseThreshold, cudaErrorNotSupported),
        release_threshold = *static_cast<Word*>(value));
}
cudaError_t cudaMemPoolGetAttribute(cudaMemPool_t, cudaMemPoolAttr which, void* value) {
  QUERY(*static_cast<Word*>(value) =
            which == cudaMemPoolAttrReleaseThreshold ? release_threshold : pooled());
}
cudaError_t cudaHostAlloc(void** made, size_t size, unsigned) {
  RUNTIME(*made = allocate(Allocation::kPinned, size).pointer());
}
cudaError_t cudaHostRegister(void* at, size_t size, unsigned) { RUNTIME(pin(at, size)); }
cudaError_t cudaFree(void* at) { RUNTIME(release(Allocation::kDevice, at)); }
cudaError_t cudaFreeHost(void* at) { RUNTIME(release(Allocation::kPinned, at)); }
cudaError_t cudaHostUnregister(void* at) { RUNTIME(release(Allocation::kRegistered, at)); }
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  RUNTIME(*free = free_memory(), *total = total_memory());
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* found, const void* at) {
  QUERY(*found = attributes_of(at));
}
cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
  RUNTIME(copy(to, from, size, kind));
}
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind kind,
                            cudaStream_t stream) {
  RUNTIME(copy(to, from, size, kind, is_ours() ? kUnstaged : kAsynchronous, stream));
}
cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t size,
                                cudaStream_t stream) {
  RUNTIME(copy(to, from, size, cudaMemcpyDeviceToDevice, kAsynchronous, stream));
}
cudaError_t cudaMemset(void* to, int byte, size_t size) { RUNTIME(fill(to, byte, size)); }
cudaError_t cudaMemsetAsync(void* to, int byte, size_t size, cudaStream_t stream) {
  RUNTIME(fill(to, byte, size, kAsynchronous, stream));
}

// ---- streams and events ----

cudaError_t cudaStreamCreate(cudaStream_t* made) { RUNTIME(*made = new_stream(cudaStreamDefault)); }
cudaError_t cudaStreamCreateWithFlags(cudaStream_t* made, unsigned flags) {
  RUNTIME(*made = new_stream(flags));
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* made, unsigned flags, int) {
  RUNTIME(*made = new_stream(flags));
}
cudaError_t cudaStreamDestroy(cudaStream_t stream) { RUNTIME(destroy_stream(stream)); }
cudaError_t cudaStreamSynchronize(cudaStream_t stream) { RUNTIME(synchronize(stream_of(stream))); }
cudaError_t cudaStreamQuery(cudaStream_t stream) { RUNTIME(query(contents(stream_of(stream)))); }
cudaError_t cudaStreamGetFlags(cudaStream_t stream, unsigned* flags) {
  RUNTIME(*flags = stream_of(stream).is_blocking ? cudaStreamDefault : cudaStreamNonBlocking);
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  RUNTIME(wait_for(stream_of(stream), event_of(event)));
}
cudaError_t cudaEventCreate(cudaEvent_t* made) { RUNTIME(*made = new_event(cudaEventDefault)); }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* made, unsigned flags) {
  RUNTIME(*made = new_event(flags));
}
cudaError_t cudaEventDestroy(cudaEvent_t event) { RUNTIME(destroy_event(event)); }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  RUNTIME(record(event_of(event), stream_of(stream)));
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) { RUNTIME(synchronize(event_of(event))); }
cudaError_t cudaEventQuery(cudaEvent_t event) { RUNTIME(query({mark_of(event_of(event))})); }
cudaError_t cudaEventElapsedTime(float* time, cudaEvent_t start, cudaEvent_t end) {
  RUNTIME(*time = milliseconds(event_of(start), event_of(end)));
}

// ---- graphs; an executable one is the graph itself, which is never freed ----

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  RUNTIME(*status = capture_status(stream_of(stream)));
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  QUERY(std::swap(*mode, capture_mode));
}
cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  RUNTIME(begin_capture(stream_of(stream), mode));
}
cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  RUNTIME(*graph = end_capture(stream_of(stream)));
}
cudaError_t cudaGraphInstantiate(cudaGraphExec_t* made, cudaGraph_t graph, unsigned long long) {
  RUNTIME(*made = reinterpret_cast<cudaGraphExec_t>(graph));
}
cudaError_t cudaGraphLaunch(cudaGraphExec_t graph, cudaStream_t stream) {
  RUNTIME(for (const Work& work : reinterpret_cast<cudaGraph_t>(graph)->work) {
    enqueue(stream_of(stream), work);
  });
}
cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }

// ---- kernels that nvcc has compiled ----

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->ptxVersion = 75;  // as building.py compiles them
  return cudaSuccess;
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* function,
                                void** arguments) {
  RUNTIME(launch(registered_kernel(function), config->gridDim, config->blockDim,
                 config->dynamicSmemBytes, config->stream, arguments));
}

// The second word of a fat binary is its size. With --no-compress it has the PTX as text.
void* __cudaRegisterFatBinary(const __fatBinC_Wrapper_t* wrapper) {
  const std::string_view all(reinterpret_cast<const char*>(wrapper->data), wrapper->data[1]);
  const std::size_t start = all.find(".version");
  return new Image{start == all.npos ? "" : &all[start]};
}
void __cudaRegisterFunction(void* image, const void* function, const char* name) {
  const std::lock_guard lock(big_lock);
  registered[function] = {static_cast<Image*>(image), name};
}
void __cudaRegisterVar() {}
void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}

}  // extern "C"
