// The contract is in fiber.hpp.
#include "fiber.hpp"

#include <signal.h>
#include <sys/mman.h>

#include <cstdint>
#include <new>

// By another name, since with _FORTIFY_SOURCE the usual one refuses a jump to another stack.
extern "C" [[noreturn]] void jump_to(jmp_buf, int) asm("_longjmp");

// Null unless a sanitizer is loaded.
extern "C" {
#define PAROPT_OPTIONAL __attribute__((weak, visibility("default")))
PAROPT_OPTIONAL void __sanitizer_start_switch_fiber(void**, const void*, std::size_t);
PAROPT_OPTIONAL void __sanitizer_finish_switch_fiber(void*, const void**, std::size_t*);
PAROPT_OPTIONAL void __asan_unpoison_memory_region(const volatile void*, std::size_t);
PAROPT_OPTIONAL void* __tsan_get_current_fiber();
PAROPT_OPTIONAL void* __tsan_create_fiber(unsigned);
PAROPT_OPTIONAL void __tsan_destroy_fiber(void*);
PAROPT_OPTIONAL void __tsan_switch_to_fiber(void*, unsigned);
}

namespace paropt {
namespace {

// As much as a thread has, since MPI runs on it. Only the pages in use take memory.
constexpr std::size_t kStack = 8 * 1024 * 1024;
constexpr std::size_t kGuard = 64 * 1024;

}  // namespace

Fiber::Fiber(std::function<void()> body) : body_(std::move(body)) {
  constexpr int kFlags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_STACK;
  void* const stack = mmap(nullptr, kStack, PROT_READ | PROT_WRITE, kFlags, -1, 0);
  if (stack == MAP_FAILED) throw std::bad_alloc();
  mprotect(stack, kGuard, PROT_NONE);
  getcontext(&inside_.registers);
  inside_.stack = inside_.registers.uc_stack.ss_sp = stack;
  inside_.stack_bytes = inside_.registers.uc_stack.ss_size = kStack;
  const std::uint64_t self = reinterpret_cast<std::uintptr_t>(this);  // the arguments must be ints
  makecontext(&inside_.registers, reinterpret_cast<void (*)()>(&begin), 2,
              static_cast<unsigned>(self >> 32), static_cast<unsigned>(self));
  if (__tsan_create_fiber) inside_.of_thread_sanitizer = __tsan_create_fiber(0);
}

Fiber::~Fiber() {
  if (__tsan_destroy_fiber) __tsan_destroy_fiber(inside_.of_thread_sanitizer);
  if (__asan_unpoison_memory_region) __asan_unpoison_memory_region(inside_.stack, kStack);
  munmap(const_cast<void*>(inside_.stack), kStack);
}

void Fiber::begin(unsigned high, unsigned low) {
  Fiber& self = *reinterpret_cast<Fiber*>(std::uint64_t{high} << 32 | low);
  if (__sanitizer_finish_switch_fiber) {
    __sanitizer_finish_switch_fiber(nullptr, &self.outside_.stack, &self.outside_.stack_bytes);
  }
  self.body_();
}

void Fiber::switch_to(Context& to, Context& from) {
  // swapcontext makes a system call for the signal mask, which takes as long as a short collective.
  if (!__sanitizer_start_switch_fiber && !__tsan_switch_to_fiber) {
    from.has_paused = true;
    if (_setjmp(from.resumption) != 0) return;
    if (to.has_paused) jump_to(to.resumption, 1);
    pthread_sigmask(SIG_BLOCK, nullptr, &to.registers.uc_sigmask);  // the thread keeps its own
    setcontext(&to.registers);
  }
  void* saved = nullptr;
  if (__sanitizer_start_switch_fiber) {
    __sanitizer_start_switch_fiber(&saved, to.stack, to.stack_bytes);
  }
  if (__tsan_switch_to_fiber) {
    from.of_thread_sanitizer = __tsan_get_current_fiber();
    __tsan_switch_to_fiber(to.of_thread_sanitizer, 0);
  }
  swapcontext(&from.registers, &to.registers);
  if (__sanitizer_finish_switch_fiber) {
    __sanitizer_finish_switch_fiber(saved, &to.stack, &to.stack_bytes);
  }
}

void Fiber::resume() { switch_to(inside_, outside_); }

void Fiber::pause() { switch_to(outside_, inside_); }

}  // namespace paropt
