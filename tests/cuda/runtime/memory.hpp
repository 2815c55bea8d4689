// Allocations and copies. The addresses of a GPU's memory are pages that the host may not access;
// the bytes are elsewhere. No GPU has peer access to another.
#pragma once

#include <sys/mman.h>

#include "streams.hpp"

namespace emulated {

// The runtime has pointers where the driver has numbers.
struct Address {
  Address(Word value) : value(value) {}
  Address(const void* pointer) : value(reinterpret_cast<Word>(pointer)) {}
  operator Word() const { return value; }
  char* pointer() const { return reinterpret_cast<char*>(value); }

  Word value;
};

struct Allocation {
  enum Kind { kDevice, kPinned, kRegistered, kManaged } kind;
  Word address, size;
  char* data;
  int device;
  bool is_pooled = false;  // by cudaMallocAsync

  bool is_visible_to(int other) const { return kind != kDevice || device == other; }
};

inline auto& allocations = *new std::map<Word, Allocation>;

// Return null for pageable memory.
inline const Allocation* allocation_at(Address at) {
  auto found = allocations.upper_bound(at);
  if (found == allocations.begin()) return nullptr;
  --found;
  return at - found->first < found->second.size ? &found->second : nullptr;
}

inline bool is_on_device(Address at) {
  const Allocation* found = allocation_at(at);
  return found != nullptr && found->kind == Allocation::kDevice;
}

inline bool is_managed(Address at) {
  const Allocation* found = allocation_at(at);
  return found != nullptr && found->kind == Allocation::kManaged;
}

// cudaIpcGetMemHandle takes "an existing device memory allocation created with cudaMalloc".
inline bool has_ipc_handle(Address at) { return is_on_device(at) && !allocation_at(at)->is_pooled; }

inline bool is_accessible(Address at, Word size, int device) {
  const Allocation* found = allocation_at(at);
  return size == 0 || (found != nullptr && found->is_visible_to(device) &&
                       at + size <= found->address + found->size);
}

inline char* bytes_at(Address at, Word size = 0) {
  const Allocation* found = allocation_at(at);
  if (found == nullptr) return at.pointer();
  require(at + size <= found->address + found->size, cudaErrorInvalidValue,
          "the range exceeds its allocation");
  return found->data + (at - found->address);
}

inline Word allocated(int device) {
  Word total = 0;
  for (const auto& [address, one] : allocations) {
    if (one.kind == Allocation::kDevice && (one.device == device || device == kAllDevices))
      total += one.size;
  }
  return total;
}

inline Word pooled() {
  Word total = 0;
  for (const auto& [address, one] : allocations) total += one.is_pooled ? one.size : 0;
  return total;
}

inline Word free_memory() {
  return total_memory() - std::min(total_memory(), allocated(current_device()));
}

inline char* new_pages(Word size, int protection) {
  void* pages = mmap(nullptr, size, protection, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  require(pages != MAP_FAILED, cudaErrorMemoryAllocation);
  return static_cast<char*>(pages);
}

// "The memory is not cleared": here it is NaN. A gap follows it. Managed memory "is valid on the
// CPU and on all GPUs", and may exceed what they have.
inline Address allocate(Allocation::Kind kind, Word size) {
  const int device = current_device();
  const bool on_device = kind == Allocation::kDevice;
  if (size == 0) return Word{0};
  forbid_unless_relaxed();
  require(!on_device || size <= free_memory(), cudaErrorMemoryAllocation);
  char* data = new_pages(size + 1, PROT_READ | PROT_WRITE);
  std::memset(data, 0xff, size);
  const Address address = on_device ? new_pages(size + 1, PROT_NONE) : data;
  allocations[address] = {kind, address, size, data, device};
  counts.peak_bytes = std::max(counts.peak_bytes, allocated(device));
  ++(kind != Allocation::kPinned ? counts.allocations : counts.pinned_allocations);
  return address;
}

inline Address allocate_from_pool(Word size) {
  const Address address = allocate(Allocation::kDevice, size);
  if (size > 0) allocations[address].is_pooled = true;
  return address;
}

inline void pin(Address at, Word size) {
  require(!allocation_at(at) && !allocation_at(at + size - 1),
          cudaErrorHostMemoryAlreadyRegistered);
  allocations[at] = {Allocation::kRegistered, at, size, at.pointer(), current_device()};
  ++counts.pinned_allocations;
}

// It "may perform implicit synchronization". The addresses of a GPU are not used again.
inline void release(Allocation::Kind kind, Address at) {
  if (at == 0) return;
  forbid_unless_relaxed();
  if (kind == Allocation::kDevice && is_managed(at)) kind = Allocation::kManaged;
  require(allocations.count(at) && allocations[at].kind == kind, cudaErrorInvalidValue,
          "no such allocation");
  const Allocation freed = allocations[at];
  count_wait(), finish(kAllDevices);  // a copy may be on the stream of any GPU
  allocations.erase(at);
  if (kind != Allocation::kRegistered) munmap(freed.data, freed.size + 1);
}

inline cudaMemcpyKind direction(Address to, Address from) {
  const bool to_device = is_on_device(to) || is_managed(to);
  if (is_on_device(from) || is_managed(from))
    return to_device ? cudaMemcpyDeviceToDevice : cudaMemcpyDeviceToHost;
  return to_device ? cudaMemcpyHostToDevice : cudaMemcpyHostToHost;
}

inline void count_copy(cudaMemcpyKind kind, Word size, bool is_pageable) {
  const char* ways[] = {"on the host", "to the device", "to the host", "on the device"};
  ++counts.copies, trace("copy of " + std::to_string(size) + " bytes " + ways[kind]);
  if (kind == cudaMemcpyDeviceToDevice) counts.on_device += size;
  if (kind == cudaMemcpyDeviceToDevice || kind == cudaMemcpyHostToHost) return;
  (kind == cudaMemcpyDeviceToHost ? counts.to_host : counts.to_device) += size;
  counts.pageable += is_pageable * size;
  counts.largest_transfer = std::max(counts.largest_transfer, size);
}

// An asynchronous copy only "might" read pageable memory before it returns. CuPy and Numba rely on
// that, but for our own module it is kUnstaged: it reads the memory when it runs.
enum Form { kSynchronous, kAsynchronous, kUnstaged };

// By the manual's chapter "API synchronization behavior". A copy that "might be synchronous"
// because it ends in pageable memory counts as a wait, and yet runs late.
inline void copy(Address to, Address from, Word size, cudaMemcpyKind stated,
                 Form form = kSynchronous, cudaStream_t handle = nullptr) {
  Stream& stream = stream_of(handle);
  if (size == 0) return;
  const cudaMemcpyKind kind = direction(to, from);
  require(stated == kind || stated == cudaMemcpyDefault || is_managed(to) || is_managed(from),
          cudaErrorInvalidValue, "the pointers do not match the direction");
  require(to + size <= from || from + size <= to, cudaErrorInvalidValue,
          "the memory areas may not overlap");
  char *target = bytes_at(to, size), *source = bytes_at(from, size);
  const bool is_pageable = !allocation_at(to) || !allocation_at(from);
  const bool blocks =
      kind == cudaMemcpyHostToHost || (form == kSynchronous && kind != cudaMemcpyDeviceToDevice);
  count_copy(kind, size, is_pageable);
  if (kind == cudaMemcpyHostToDevice && is_pageable && form != kUnstaged) {
    // It returns once the bytes are staged, "but the DMA to final destination may not have
    // completed".
    if (blocks) reach(enqueue(stream));
    enqueue(stream,
            {[=, staged = std::string(source, size)] { return staged.copy(target, size), true; }});
  } else {
    const Mark end = enqueue(stream, {[=] { return std::memcpy(target, source, size), true; }});
    if (blocks) reach(end);
  }
  if (blocks || !allocation_at(to)) count_wait(), stream.blocked_at = stream.end().count;
  require_no_failure();
}

// "Asynchronous with respect to the host unless devPtr refers to pinned host memory."
inline void fill(Address to, int byte, Word size, Form form = kSynchronous,
                 cudaStream_t handle = nullptr) {
  Stream& stream = stream_of(handle);
  if (size == 0) return;
  require(is_accessible(to, size, stream.device), cudaErrorInvalidValue,
          "the stream's GPU cannot access this memory");
  enqueue(stream, {[=, target = bytes_at(to)] { return std::memset(target, byte, size), true; }});
  if (form == kSynchronous && !is_on_device(to) && !is_managed(to)) synchronize(stream);
}

}  // namespace emulated
