// Shared by the CUDA sources: errors, launches, workspaces and vectors.
//
// A launcher takes a stream and a workspace in device memory. It allocates nothing, waits for
// nothing, and throws on errors of the CUDA runtime. Errors that only a kernel can find, such as
// invalid bytes, are left in the workspace; a separate function waits for them and throws.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include "base/scalars.hpp"
#include "cuda/warp.cuh"

#ifndef __CUDACC_RTC__
#include <algorithm>
#include <map>
#include <stdexcept>
#include <string>
#include <vector>

#include "base/common.hpp"
#include "cuda/device.hpp"
#include "cuda/pinned_slot.hpp"
#endif

#define CUDA_CHECK(expression) ::paropt::cuda_check((expression), #expression, __FILE__, __LINE__)

namespace paropt {

constexpr unsigned kBlocksPerMultiprocessor = 2048 / kThreads;
constexpr std::size_t kVectorBytes = 16;  // what one instruction loads

// An array with a row for each entry of a table. Row y of a grid works on entry y.
template <class T>
struct PerRow {
  T* data;
  std::size_t each;
  PAROPT_HOST_DEVICE T* of(unsigned row) const { return data + row * each; }
  __device__ T* mine() const { return of(blockIdx.y); }
};

#ifndef __CUDACC_RTC__
inline void cuda_check(cudaError_t status, const char* expression, const char* file, int line) {
  if (status == cudaSuccess) return;
  throw std::runtime_error(std::string(file) + ":" + std::to_string(line) + ": " + expression +
                           ": " + cudaGetErrorString(status));
}

inline std::size_t multiprocessors() {
  int device = 0, count = 0;
  CUDA_CHECK(cudaGetDevice(&device));
  CUDA_CHECK(cudaDeviceGetAttribute(&count, cudaDevAttrMultiProcessorCount, device));
  return static_cast<std::size_t>(count);
}

// One block per item in each of several rows, but no more than the device can run at the same time.
inline dim3 grid_for(std::size_t items, std::size_t rows,
                     unsigned resident = kBlocksPerMultiprocessor) {
  const std::size_t most = multiprocessors() * resident / rows;
  return dim3(static_cast<unsigned>(std::max<std::size_t>(1, std::min(items, most))),
              static_cast<unsigned>(rows));
}

inline unsigned grid_for(std::size_t items) { return grid_for(items, 1).x; }

inline cudaLaunchConfig_t config_for(dim3 grid, cudaStream_t stream) {
  cudaLaunchConfig_t config = {};
  config.gridDim = grid;
  config.blockDim = dim3(kThreads);
  config.stream = stream;
  return config;
}

// Run a kernel with `grid` blocks of kThreads.
template <class... P, class... A>
void launch(void (*kernel)(P...), dim3 grid, cudaStream_t stream, A... arguments) {
  const cudaLaunchConfig_t config = config_for(grid, stream);
  CUDA_CHECK(cudaLaunchKernelEx(&config, kernel, static_cast<P>(arguments)...));
}

// The same for a kernel that begins with await_previous_kernel. From compute capability 9.0 on, its
// blocks start while the previous kernel ends (programmatic dependent launch).
template <class... P, class... A>
void launch_early(void (*kernel)(P...), dim3 grid, cudaStream_t stream, A... arguments) {
  cudaLaunchConfig_t config = config_for(grid, stream);
#ifdef __CUDACC__
  cudaLaunchAttribute early = {cudaLaunchAttributeProgrammaticStreamSerialization};
  early.val.programmaticStreamSerializationAllowed = 1;
  cudaFuncAttributes compiled;  // code for an older GPU would not wait
  CUDA_CHECK(cudaFuncGetAttributes(&compiled, kernel));
  if (compiled.ptxVersion >= 90) config.attrs = &early, config.numAttrs = 1;
#endif
  CUDA_CHECK(cudaLaunchKernelEx(&config, kernel, static_cast<P>(arguments)...));
}

// Run the kernel that a call names, if it is among these and takes an argument of that size.
template <class Argument, class Call>
bool launch_named(const std::map<std::string, void (*)(Argument)>& kernels, const Call& call) {
  const auto found = kernels.find(call.name);
  if (found == kernels.end() || call.argument.size() != sizeof(Argument)) return false;
  const auto* bytes = reinterpret_cast<const std::uint8_t*>(call.argument.data());
  launch(found->second, call.blocks, call.stream, load<Argument>(bytes));
  return true;
}

// A value in pinned memory. A kernel writes it there sooner than a copy could fetch it.
template <class T>
class Answer {
 public:
  T* place() const { return static_cast<T*>(slot_.memory); }

  // Return it after all work on the stream.
  T await(cudaStream_t stream) const {
    CUDA_CHECK(cudaStreamSynchronize(stream));
    return *place();
  }

 private:
  static_assert(sizeof(T) <= PinnedSlot::kBytes);
  PinnedSlot slot_;
};

// Copy one value from the device, after all earlier work on the stream, and wait for it.
template <class T>
T fetch(const T* from, cudaStream_t stream) {
  const Answer<T> answer;
  begin_download(answer.place(), from, sizeof(T), stream);
  return answer.await(stream);
}

// Copy a short table to a workspace, in order on the stream. The table need not outlive the call.
template <class T>
void upload(const std::vector<T>& table, void* workspace, cudaStream_t stream) {
  begin_upload(workspace, table.data(), table.size() * sizeof(T), stream);
}

// Set the bytes of consecutive arrays of a workspace.
inline void fill_between(void* first, void* end, int byte, cudaStream_t stream) {
  fill(first, byte, static_cast<char*>(end) - static_cast<char*>(first), stream);
}

// Divides a workspace into arrays; without memory it only measures the size needed.
class Arena {
 public:
  explicit Arena(void* memory) : memory_(static_cast<char*>(memory)) {}

  template <class T>
  T* take(std::size_t count) {
    T* piece = memory_ == nullptr ? nullptr : reinterpret_cast<T*>(memory_ + used_);
    used_ += ceil_div(count * sizeof(T), 256) * 256;
    return piece;
  }
  template <class T>
  PerRow<T> take(std::size_t rows, std::size_t each) {
    return {take<T>(rows * each), each};
  }
  std::size_t used() const { return used_; }

 private:
  char* memory_;
  std::size_t used_ = 0;
};
#endif

// ---- in kernels --------------------------------------------------------------------------------

// Wait for the results of the previous kernel, and let the blocks of the next one start.
__device__ __forceinline__ void await_previous_kernel() {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 900
  asm volatile("griddepcontrol.wait;" ::: "memory");
  asm volatile("griddepcontrol.launch_dependents;");
#endif
}

// 16 bytes as elements of a type.
template <class T>
struct alignas(kVectorBytes) Vector {
  static constexpr unsigned kCount = kVectorBytes / sizeof(T);
  T at[kCount];
};

template <class T>
PAROPT_HOST_DEVICE inline bool vectors_fit(const T* pointer) {
  return reinterpret_cast<std::uintptr_t>(pointer) % kVectorBytes == 0;
}

// Elements [first, first + kCount) of an array; those from `count` on are zero. This takes one load
// if the vector is complete and `aligned`.
template <class T>
__device__ __forceinline__ Vector<T> load_vector(const T* x, std::size_t first, std::size_t count,
                                                 bool aligned) {
  if (aligned && first + Vector<T>::kCount <= count) {
    const uint4 words = *reinterpret_cast<const uint4*>(x + first);
    Vector<T> vector;
    memcpy(&vector, &words, sizeof vector);
    return vector;
  }
  Vector<T> vector = {};
#pragma unroll
  for (unsigned i = 0; i < Vector<T>::kCount; ++i) {
    if (first + i < count) vector.at[i] = x[first + i];
  }
  return vector;
}

// An aligned vector that will not be read again soon, and so should displace little in the cache.
template <class T>
__device__ __forceinline__ Vector<T> load_once(const T* x) {
#ifdef __CUDA_ARCH__
  const uint4 words = __ldcs(reinterpret_cast<const uint4*>(x));
#else
  const uint4 words = *reinterpret_cast<const uint4*>(x);
#endif
  Vector<T> vector;
  memcpy(&vector, &words, sizeof vector);
  return vector;
}

template <class T>
__device__ __forceinline__ void store_vector(T* x, std::size_t first, std::size_t count,
                                             bool aligned, const Vector<T>& vector) {
  if (aligned && first + Vector<T>::kCount <= count) {
    uint4 words;
    memcpy(&words, &vector, sizeof words);
#ifdef __CUDA_ARCH__  // nvcc would merge a plain store with the narrow ones below
    asm volatile("st.global.v4.u32 [%0], {%1, %2, %3, %4};" ::"l"(x + first), "r"(words.x),
                 "r"(words.y), "r"(words.z), "r"(words.w)
                 : "memory");
#else
    *reinterpret_cast<uint4*>(x + first) = words;
#endif
    return;
  }
#pragma unroll
  for (unsigned i = 0; i < Vector<T>::kCount; ++i) {
    if (first + i < count) x[first + i] = vector.at[i];
  }
}

}  // namespace paropt
