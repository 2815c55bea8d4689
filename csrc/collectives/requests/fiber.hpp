// A function on a stack of its own, which can pause, and which any thread can then resume.
//
// The function must not keep the address of a thread_local across pause(), nor pause while it
// handles an exception.
#pragma once

#include <setjmp.h>
#include <ucontext.h>

#include <cstddef>
#include <functional>

namespace paropt {

class Fiber {
 public:
  // `body` neither returns nor throws. Its stack is not unwound when the fiber is destroyed.
  explicit Fiber(std::function<void()> body);
  Fiber(const Fiber&) = delete;
  ~Fiber();

  // From outside, one thread at a time: run the body until it pauses.
  void resume();
  // From the body.
  void pause();

 private:
  struct Context {
    ucontext_t registers = {};
    jmp_buf resumption;
    bool has_paused = false;
    // The sanitizers must be told about each change of the stack.
    const void* stack = nullptr;
    std::size_t stack_bytes = 0;
    void* of_thread_sanitizer = nullptr;
  };

  static void begin(unsigned high, unsigned low);
  static void switch_to(Context& to, Context& from);

  std::function<void()> body_;
  Context inside_, outside_;
};

}  // namespace paropt
