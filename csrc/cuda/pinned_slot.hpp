// A few bytes of pinned memory for the time of a call. They are reused, and never freed: that
// would wait for the GPU.
#pragma once

#include <cstddef>
#include <mutex>
#include <vector>

#include "cuda/device.hpp"

namespace paropt {

class PinnedSlot {
 public:
  static constexpr std::size_t kBytes = 256;
  void* const memory = take();

  PinnedSlot() = default;
  PinnedSlot(const PinnedSlot&) = delete;
  PinnedSlot& operator=(const PinnedSlot&) = delete;
  ~PinnedSlot() {
    const std::lock_guard lock(spares().mutex);
    spares().slots.push_back(memory);
  }

 private:
  struct Spares {
    std::mutex mutex;
    std::vector<void*> slots;
  };

  static Spares& spares() {
    static Spares& all = *new Spares;  // threads may outlive the static objects
    return all;
  }

  static void* take() {
    const std::lock_guard lock(spares().mutex);
    if (spares().slots.empty()) return allocate_pinned(kBytes);
    void* const slot = spares().slots.back();
    spares().slots.pop_back();
    return slot;
  }
};

}  // namespace paropt
