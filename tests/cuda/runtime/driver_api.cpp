// The calls of CUDA's driver. The compiler compares each with NVIDIA's declaration.
#include <cuda.h>
#include <dlfcn.h>

#include "kernels.hpp"

using namespace emulated;

// Linking only joins the texts of PTX.
struct CUlinkState_st {
  std::string text;
};

namespace {

CUcontext context_of(int device) { return reinterpret_cast<CUcontext>(&contexts[device]); }

int device_of(CUcontext context) {
  for (int device = 0; device < kMostDevices; ++device) {
    if (context == context_of(device)) return device;
  }
  throw Refusal{CUDA_ERROR_INVALID_CONTEXT, "the context does not exist"};
}

int device_or_current(CUcontext context) { return context ? device_of(context) : current_device(); }

void* entry_point(const std::string& name, int version) {
  // Of these, callers ask for both forms. Of the others, only the newest is here.
  const int changed_in = name == "cuStreamGetCtx"                                 ? 12050
                         : name == "cuCtxGetDevice" || name == "cuCtxSynchronize" ? 13000
                                                                                  : 0;
  static void* self = dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD);
  void* newer = version >= changed_in ? dlsym(self, (name + "_v2").c_str()) : nullptr;
  return newer != nullptr ? newer : dlsym(self, name.c_str());
}

const Allocation& known_allocation(Address at) {
  require(allocation_at(at), CUDA_ERROR_INVALID_VALUE);
  return *allocation_at(at);
}

void pointer_attribute(void* to, CUpointer_attribute which, CUdeviceptr at) {
  ++counts.pointer_queries;
  const int device = known_allocation(at).device;
  const auto answer = [&](auto value) { std::memcpy(to, &value, sizeof value); };
  switch (which) {
    case CU_POINTER_ATTRIBUTE_CONTEXT:
      return answer(context_of(device));
    case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL:
      return answer(device);
    case CU_POINTER_ATTRIBUTE_DEVICE_POINTER:
      return answer(at);
    case CU_POINTER_ATTRIBUTE_IS_LEGACY_CUDA_IPC_CAPABLE:
      return answer(has_ipc_handle(at));
    case CU_POINTER_ATTRIBUTE_IS_MANAGED:
      return answer(is_managed(at));
    case CU_POINTER_ATTRIBUTE_MEMORY_TYPE:
      return answer(is_on_device(at) || is_managed(at) ? CU_MEMORYTYPE_DEVICE : CU_MEMORYTYPE_HOST);
    default:
      throw Refusal{CUDA_ERROR_NOT_SUPPORTED, "the attribute is not emulated"};
  }
}

template <class Handle>
void load(Handle* made, const void* image, int device) {
  *made = reinterpret_cast<Handle>(load_module(static_cast<const char*>(image), device));
}

template <class Handle>
void find_kernel(Handle* found, void* module, const char* name) {
  *found = reinterpret_cast<Handle>(kernel_of(static_cast<Module*>(module), name));
}

}  // namespace

// Unlike the runtime, the driver never creates a context by itself.
#define DRIVER(...) \
  ENTRY(CUresult, require(is_initialized, CUDA_ERROR_NOT_INITIALIZED); __VA_ARGS__)

extern "C" {

CUresult cuInit(unsigned flags) {
  ENTRY(CUresult, require(flags == 0, CUDA_ERROR_INVALID_VALUE), device_count(),
        is_initialized = true);
}
CUresult cuDriverGetVersion(int* version) { ENTRY(CUresult, *version = kVersion); }
CUresult cuGetErrorName(CUresult error, const char** text) {
  ENTRY(CUresult, *text = cudaGetErrorName(static_cast<cudaError_t>(error)));
}
CUresult cuGetErrorString(CUresult error, const char** text) { return cuGetErrorName(error, text); }

CUresult cuGetProcAddress(const char* name, void** function, int version, cuuint64_t,
                          CUdriverProcAddressQueryResult* result) {
  // cuda.core refuses a driver that lacks any function, so these fail only when they are called.
  const auto lacking = [] {
    return report("a call of the driver is not emulated"), CUDA_ERROR_NOT_SUPPORTED;
  };
  *function = entry_point(name, version);
  if (*function == nullptr) *function = reinterpret_cast<void*>(+lacking);
  if (result != nullptr) *result = CU_GET_PROC_ADDRESS_SUCCESS;
  return CUDA_SUCCESS;
}

// NVIDIA's own libraries ask for the driver's private calls.
CUresult cuGetExportTable(const void** table, const CUuuid*) {
  return *table = nullptr, CUDA_ERROR_NOT_SUPPORTED;
}

// ---- devices and contexts ----

CUresult cuDeviceGetCount(int* count) { DRIVER(*count = device_count()); }
CUresult cuDeviceGet(CUdevice* device, int number) { DRIVER(*device = checked(number)); }
CUresult cuDeviceGetName(char* name, int size, CUdevice device) {
  DRIVER(std::snprintf(name, size, "%s", properties(device).name));
}
CUresult cuDeviceGetUuid(CUuuid* uuid, CUdevice device) { DRIVER(*uuid = properties(device).uuid); }
CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute which, CUdevice device) {
  DRIVER(checked(device), *value = attribute(which));
}
CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  DRIVER(++available_context(device).retained, *context = context_of(device));
}
CUresult cuDevicePrimaryCtxRelease(CUdevice device) {
  DRIVER(require(contexts[checked(device)].retained > 0, CUDA_ERROR_INVALID_CONTEXT),
         --contexts[device].retained);
}
CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  DRIVER(*flags = 0, *active = contexts[checked(device)].is_active());
}
CUresult cuCtxGetCurrent(CUcontext* context) {
  DRIVER(*context = context_stack.empty() ? nullptr : context_of(context_stack.back()));
}
CUresult cuCtxPushCurrent(CUcontext context) {
  DRIVER(context_stack.push_back(device_of(context)));
}

CUresult cuCtxPopCurrent(CUcontext* context) {
  DRIVER({
    require(!context_stack.empty(), CUDA_ERROR_INVALID_CONTEXT);
    if (context != nullptr) *context = context_of(context_stack.back());
    context_stack.pop_back();
  });
}

// It replaces the top of the stack; with null it "will be equivalent to popping the top".
CUresult cuCtxSetCurrent(CUcontext context) {
  DRIVER({
    if (!context_stack.empty()) context_stack.pop_back();
    if (context != nullptr) context_stack.push_back(device_of(context));
  });
}

CUresult cuCtxGetDevice(CUdevice* device) { DRIVER(*device = current_device()); }
CUresult cuCtxGetDevice_v2(CUdevice* device, CUcontext context) {
  DRIVER(*device = device_or_current(context));
}
CUresult cuCtxSynchronize() { DRIVER(synchronize_device(current_device())); }
CUresult cuCtxSynchronize_v2(CUcontext context) {
  DRIVER(synchronize_device(device_or_current(context)));
}
CUresult cuCtxGetStreamPriorityRange(int* least, int* greatest) { DRIVER(*least = *greatest = 0); }

// ---- memory ----

CUresult cuMemAlloc(CUdeviceptr* made, size_t size) {
  DRIVER(require(size > 0, CUDA_ERROR_INVALID_VALUE), *made = allocate(Allocation::kDevice, size));
}
CUresult cuMemHostAlloc(void** made, size_t size, unsigned) {
  DRIVER(*made = allocate(Allocation::kPinned, size).pointer());
}
CUresult cuMemAllocManaged(CUdeviceptr* made, size_t size, unsigned) {
  DRIVER(require(size > 0, CUDA_ERROR_INVALID_VALUE), *made = allocate(Allocation::kManaged, size));
}
// With unified addressing, both addresses are equal.
CUresult cuMemHostGetDevicePointer(CUdeviceptr* found, void* at, unsigned) {
  DRIVER(require(allocation_at(at) && !is_on_device(at), CUDA_ERROR_INVALID_VALUE),
         *found = Address(at));
}
CUresult cuMemFree(CUdeviceptr at) { DRIVER(release(Allocation::kDevice, at)); }
CUresult cuMemFreeHost(void* at) { DRIVER(release(Allocation::kPinned, at)); }
CUresult cuMemGetInfo(size_t* free, size_t* total) {
  DRIVER(*free = free_memory(), *total = total_memory());
}
CUresult cuMemGetAddressRange(CUdeviceptr* start, size_t* size, CUdeviceptr at) {
  DRIVER(*start = known_allocation(at).address, *size = known_allocation(at).size);
}
CUresult cuPointerGetAttribute(void* to, CUpointer_attribute which, CUdeviceptr at) {
  DRIVER(pointer_attribute(to, which, at));
}
CUresult cuMemcpyHtoD(CUdeviceptr to, const void* from, size_t size) {
  DRIVER(copy(to, from, size, cudaMemcpyHostToDevice));
}
CUresult cuMemcpyDtoH(void* to, CUdeviceptr from, size_t size) {
  DRIVER(copy(to, from, size, cudaMemcpyDeviceToHost));
}
CUresult cuMemcpyDtoD(CUdeviceptr to, CUdeviceptr from, size_t size) {
  DRIVER(copy(to, from, size, cudaMemcpyDeviceToDevice));
}
CUresult cuMemcpyHtoDAsync(CUdeviceptr to, const void* from, size_t size, CUstream stream) {
  DRIVER(copy(to, from, size, cudaMemcpyHostToDevice, kAsynchronous, stream));
}
CUresult cuMemcpyDtoHAsync(void* to, CUdeviceptr from, size_t size, CUstream stream) {
  DRIVER(copy(to, from, size, cudaMemcpyDeviceToHost, kAsynchronous, stream));
}
CUresult cuMemcpyDtoDAsync(CUdeviceptr to, CUdeviceptr from, size_t size, CUstream stream) {
  DRIVER(copy(to, from, size, cudaMemcpyDeviceToDevice, kAsynchronous, stream));
}
CUresult cuMemsetD8(CUdeviceptr to, unsigned char byte, size_t size) {
  DRIVER(fill(to, byte, size));
}
CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char byte, size_t size, CUstream stream) {
  DRIVER(fill(to, byte, size, kAsynchronous, stream));
}

// ---- streams and events ----

CUresult cuStreamCreate(CUstream* made, unsigned flags) { DRIVER(*made = new_stream(flags)); }
CUresult cuStreamCreateWithPriority(CUstream* made, unsigned flags, int) {
  DRIVER(*made = new_stream(flags));
}
CUresult cuStreamDestroy(CUstream stream) { DRIVER(destroy_stream(stream)); }
CUresult cuStreamSynchronize(CUstream stream) { DRIVER(synchronize(stream_of(stream))); }
CUresult cuStreamQuery(CUstream stream) { DRIVER(query(contents(stream_of(stream)))); }
CUresult cuStreamGetCtx(CUstream stream, CUcontext* context) {
  DRIVER(*context = context_of(stream_of(stream).device));
}
CUresult cuStreamGetCtx_v2(CUstream stream, CUcontext* context, CUgreenCtx* green) {
  return *green = nullptr, cuStreamGetCtx(stream, context);
}
CUresult cuStreamWaitEvent(CUstream stream, CUevent event, unsigned) {
  DRIVER(wait_for(stream_of(stream), event_of(event)));
}
CUresult cuEventCreate(CUevent* made, unsigned flags) { DRIVER(*made = new_event(flags)); }
CUresult cuEventDestroy(CUevent event) { DRIVER(destroy_event(event)); }
CUresult cuEventRecord(CUevent event, CUstream stream) {
  DRIVER(record(event_of(event), stream_of(stream)));
}
CUresult cuEventSynchronize(CUevent event) { DRIVER(synchronize(event_of(event))); }
CUresult cuEventQuery(CUevent event) { DRIVER(query({mark_of(event_of(event))})); }

// ---- kernels; their code stays loaded, since launches may still be queued ----

CUresult cuModuleLoadData(CUmodule* made, const void* image) {
  DRIVER(load(made, image, current_device()));
}
CUresult cuLibraryLoadData(CUlibrary* made, const void* image, CUjit_option*, void**, unsigned,
                           CUlibraryOption*, void**, unsigned) {
  DRIVER(load(made, image, kAllDevices));
}
CUresult cuModuleUnload(CUmodule) { DRIVER(); }
CUresult cuLibraryUnload(CUlibrary) { DRIVER(); }
CUresult cuModuleGetFunction(CUfunction* found, CUmodule module, const char* name) {
  DRIVER(find_kernel(found, module, name));
}
CUresult cuLibraryGetKernel(CUkernel* found, CUlibrary library, const char* name) {
  DRIVER(find_kernel(found, library, name));
}
CUresult cuKernelGetFunction(CUfunction* found, CUkernel kernel) {
  DRIVER(*found = reinterpret_cast<CUfunction>(kernel));
}
CUresult cuFuncGetAttribute(int* value, CUfunction_attribute which, CUfunction) {
  DRIVER(*value = which == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK ? kMostThreads : 0);
}
CUresult cuKernelGetAttribute(int* value, CUfunction_attribute which, CUkernel, CUdevice) {
  return cuFuncGetAttribute(value, which, nullptr);
}
CUresult cuOccupancyMaxPotentialBlockSize(int* blocks, int* threads, CUfunction, CUoccupancyB2DSize,
                                          size_t, int limit) {
  DRIVER(*blocks = attribute(cudaDevAttrMultiProcessorCount),
         *threads = limit > 0 ? std::min(limit, kMostThreads) : kMostThreads);
}

CUresult cuLinkCreate(unsigned, CUjit_option*, void**, CUlinkState* made) {
  DRIVER(*made = new CUlinkState_st);
}
CUresult cuLinkAddData(CUlinkState link, CUjitInputType type, void* data, size_t size, const char*,
                       unsigned, CUjit_option*, void**) {
  const char* text = static_cast<char*>(data);
  DRIVER(require(type == CU_JIT_INPUT_PTX, CUDA_ERROR_NOT_SUPPORTED, "only PTX can be linked"),
         link->text.append(text, strnlen(text, size)));
}
CUresult cuLinkComplete(CUlinkState link, void** image, size_t* size) {
  DRIVER(*image = link->text.data(), *size = link->text.size() + 1);
}
CUresult cuLinkDestroy(CUlinkState link) { DRIVER(delete link); }

CUresult cuLaunchKernel(CUfunction kernel, unsigned grid_x, unsigned grid_y, unsigned grid_z,
                        unsigned block_x, unsigned block_y, unsigned block_z, unsigned shared_bytes,
                        CUstream stream, void** arguments, void** extra) {
  DRIVER(require(extra == nullptr, CUDA_ERROR_NOT_SUPPORTED, "packed arguments are not emulated"),
         launch(reinterpret_cast<Kernel*>(kernel), {grid_x, grid_y, grid_z},
                {block_x, block_y, block_z}, shared_bytes, stream, arguments));
}
CUresult cuLaunchKernelEx(const CUlaunchConfig* config, CUfunction kernel, void** arguments,
                          void** extra) {
  return cuLaunchKernel(kernel, config->gridDimX, config->gridDimY, config->gridDimZ,
                        config->blockDimX, config->blockDimY, config->blockDimZ,
                        config->sharedMemBytes, config->hStream, arguments, extra);
}

}  // extern "C"
