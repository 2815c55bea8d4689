// Scratch memory for kernels.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>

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

// Divides memory into arrays; without memory it only measures the size needed.
class Arena {
 public:
  explicit Arena(std::uint8_t* memory) : memory_(memory) {}

  template <class U>
  U* take(std::size_t count) {
    U* piece = memory_ == nullptr ? nullptr : reinterpret_cast<U*>(memory_ + used_);
    used_ += (count * sizeof(U) + 63) / 64 * 64;
    return piece;
  }
  std::size_t used() const { return used_; }

 private:
  std::uint8_t* memory_;
  std::size_t used_ = 0;
};

}  // namespace paropt
