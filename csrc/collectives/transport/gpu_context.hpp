// The CUDA context in which this process calls MPI.
//
// Any call may advance all open transfers, also those of GPU memory on other communicators, and
// UCX before 1.19 makes its CUDA calls in the context of the calling thread. A new thread has none.
// comm/gpu_context.py finds the driver, and does the same for the calls from Python.
#pragma once

#include <atomic>
#include <cstdint>
#include <thread>

namespace paropt {

// While it exists, this thread has the context that was last lent, if there is one. It must not
// live across a pause of a fiber, which may go on in another thread.
class InGpuContext {
 public:
  InGpuContext() {
    if (get_.load(std::memory_order_acquire) == nullptr) return;
    void* lent = lent_;
    if (lent == nullptr) {
      is_counted_ = true;
      ++calls_without_;
      lent = lent_;
    }
    if (lent == nullptr) return;
    before_ = current();
    has_switched_ = before_ != lent;
    if (has_switched_) set(lent);
  }
  ~InGpuContext() {
    if (has_switched_) set(before_);
    if (is_counted_) --calls_without_;
  }
  InGpuContext(const InGpuContext&) = delete;

  // The addresses of cuCtxGetCurrent and cuCtxSetCurrent. Without them, nothing here has an effect.
  static void use_driver(std::uintptr_t get, std::uintptr_t set) {
    set_ = reinterpret_cast<Set*>(set);
    get_ = reinterpret_cast<Get*>(get);
  }

  // MPI is about to get memory of this context. The first call waits for those calls of other
  // threads that have begun without it; none of them blocks.
  static void lend(std::uintptr_t context) {
    if (lent_.exchange(reinterpret_cast<void*>(context)) != nullptr) return;
    while (calls_without_ > 0) std::this_thread::yield();
  }

  // The context of this thread, or null.
  static void* current() {
    Get* const get = get_;
    void* context = nullptr;
    return get != nullptr && get(&context) == 0 ? context : nullptr;
  }

  // Give a thread of ours a result of current() for good, unless that is null.
  static void adopt(void* context) {
    if (context != nullptr) set(context);
  }

 private:
  using Get = int(void**);
  using Set = int(void*);

  static void set(void* context) { set_.load()(context); }

  static inline std::atomic<Get*> get_{nullptr};
  static inline std::atomic<Set*> set_{nullptr};
  static inline std::atomic<void*> lent_{nullptr};
  static inline std::atomic<int> calls_without_{0};

  void* before_ = nullptr;
  bool has_switched_ = false;
  bool is_counted_ = false;
};

}  // namespace paropt
