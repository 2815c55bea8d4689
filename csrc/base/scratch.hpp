// Local arrays of any length, without an allocation in each call.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

namespace paropt {

// n numbers with any values, aligned to a cache line. Unlike a Workspace, nested functions can each
// have some: they borrow from a stack of their thread. Other threads may use the entries.
template <class T>
class Scratch {
 public:
  explicit Scratch(std::size_t n) {
    auto& unused = pool();
    if (!unused.empty()) memory_ = std::move(unused.back()), unused.pop_back();
    if (memory_.size() < n + 64 / sizeof(T)) memory_ = std::vector<T>(n + 64 / sizeof(T));
    const std::size_t misalignment = reinterpret_cast<std::uintptr_t>(memory_.data()) % 64;
    data_ = memory_.data() + (64 - misalignment) / sizeof(T);
  }
  Scratch(const Scratch&) = delete;
  ~Scratch() {
#ifndef __SANITIZE_ADDRESS__  // the end of a larger array would hide an overflow
    pool().push_back(std::move(memory_));
#endif
  }

  T* data() const { return data_; }
  operator T*() const { return data_; }

 private:
  static std::vector<std::vector<T>>& pool() {
    thread_local std::vector<std::vector<T>> unused;
    return unused;
  }

  std::vector<T> memory_;
  T* data_;
};

}  // namespace paropt
