// Scratch memory for kernels.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

namespace paropt {

// Memory that a thread keeps between calls, as a thread_local: the page faults of a new allocation
// would cost more than the kernel itself. It shrinks only after many calls in a row that need less
// than an eighth of it, since large and small buckets may alternate.
class Workspace {
 public:
  std::uint8_t* room(std::size_t bytes) {
    idle_ = bytes < bytes_ / 8 ? idle_ + 1 : 0;
    if (bytes > bytes_ || idle_ > kPatience) {
      memory_.reset();
      memory_.reset(new std::uint8_t[bytes]);
      bytes_ = bytes;
      idle_ = 0;
    }
    return memory_.get();
  }

 private:
  static constexpr int kPatience = 64;
  std::unique_ptr<std::uint8_t[]> memory_;
  std::size_t bytes_ = 0;
  int idle_ = 0;
};

// A local array of n numbers with any values, aligned to a cache line. It borrows a Workspace of
// its thread, so nested functions can each have some. Other threads may use its entries.
template <class T>
class Scratch {
 public:
  explicit Scratch(std::size_t n) {
    auto& unused = pool();
    if (!unused.empty()) workspace_ = std::move(unused.back()), unused.pop_back();
    std::uint8_t* const bytes = workspace_.room(n * sizeof(T) + 64);
    data_ = reinterpret_cast<T*>(bytes + (64 - reinterpret_cast<std::uintptr_t>(bytes) % 64));
  }
  Scratch(const Scratch&) = delete;
  ~Scratch() {
#ifndef __SANITIZE_ADDRESS__  // the end of a larger array would hide an overflow
    pool().push_back(std::move(workspace_));
#endif
  }

  T* data() const { return data_; }
  operator T*() const { return data_; }

 private:
  static std::vector<Workspace>& pool() {
    thread_local std::vector<Workspace> unused;
    return unused;
  }

  Workspace workspace_;
  T* data_;
};

}  // namespace paropt
