// Sums and copies that are divided among the OpenMP threads of a rank.
//
// Each byte of a result depends only on the inputs at its own place, so the threads change no bit.
// They only compute and copy: all waits and all calls of MPI stay on the calling thread.
#pragma once

#include <cstddef>
#include <functional>
#include <vector>

#include "base/pieces.hpp"
#include "base/thread_team.hpp"
#include "fold.hpp"
#include "team.hpp"

namespace paropt {

// Until this is called, nothing is divided.
void lend_threads(const ThreadTeam* team);

// The threads that the caller can use. That is 1 except on the main thread, since OpenMP would
// start another team for each further one.
std::size_t available_threads();

// Counts::touched of each of these threads.
std::vector<std::uint64_t> touched_by_thread();

// A batch of sums and copies, none of which writes what another one reads or writes. With one
// thread each runs at once. Otherwise they are collected, and run() gives each thread equally many
// of their bytes.
class ThreadedWork {
 public:
  using Copy = void (*)(void* out, const void* in, std::size_t bytes);

  explicit ThreadedWork(std::size_t threads) : threads_(threads) {}

  // Call body(part) for parts that cover so many bytes. They begin at multiples of 256.
  template <class Body>
  void add(std::size_t bytes, const Body& body) {
    threads_ == 1 ? body(Range{0, bytes}) : tasks_.push_back({bytes, body});
  }

  void copy(Copy how, void* out, const void* in, std::size_t bytes) {
    if (out == in) return;
    add(bytes, [=](Range part) {
      how(static_cast<char*>(out) + part.begin, static_cast<const char*>(in) + part.begin,
          part.bytes);
    });
  }

  // Copies from and to a range of a vector, which must last until run().
  void read(Copy how, const Pieces& from, Range range, char* to) {
    add(range.bytes, [=, &from](Range part) {
      from.read(range.begin + part.begin, part.bytes, to + part.begin, how);
    });
  }
  void write(Copy how, const Pieces& to, Range range, const char* from) {
    if (to.contiguous(range.begin, range.bytes) == from) return;
    add(range.bytes, [=, &to](Range part) {
      to.write(range.begin + part.begin, part.bytes, from + part.begin, how);
    });
  }

  // As Fold's call. The arrays of pointers may change afterwards.
  void fold(const Fold& fold, const void* const* in, int inputs, void* const* out, int outputs,
            std::size_t bytes) {
    threads_ == 1
        ? fold(in, inputs, out, outputs, bytes)
        : add_fold(fold, std::vector(in, in + inputs), std::vector(out, out + outputs), bytes);
  }

  void run() const {
    if (!tasks_.empty()) run_tasks();
  }

 private:
  struct Task {
    std::size_t bytes;
    std::function<void(Range)> body;
  };

  void add_fold(Fold fold, std::vector<const void*> in, std::vector<void*> out, std::size_t bytes);
  void run_tasks() const;

  std::size_t threads_;
  std::vector<Task> tasks_;
};

// When a rank divides its work.
struct ThreadLimits {
  std::size_t cores = 1;      // that no other rank uses; a larger team stays idle
  std::size_t min_bytes = 0;  // that a batch reads and writes

  std::size_t threads_for(std::size_t touched) const {
    if (cores == 1 || touched < min_bytes) return 1;
    const std::size_t threads = available_threads();
    return threads <= cores ? threads : 1;
  }

  // Let collect(division) add a batch that reads and writes about so many bytes, and run it.
  template <class Collect>
  void divide(std::size_t touched, const Collect& collect) const {
    ThreadedWork division(threads_for(touched));
    collect(division);
    division.run();
  }

  void copy(ThreadedWork::Copy how, void* out, const void* in, std::size_t bytes) const {
    divide(2 * bytes, [&](ThreadedWork& work) { work.copy(how, out, in, bytes); });
  }

  // The values of a range: in their own array if that is plain, and otherwise copied to `room`.
  const char* view(const Pieces& from, Range range, char* room) const {
    if (const char* const own = from.contiguous(range.begin, range.bytes)) return own;
    divide(2 * range.bytes, [&](ThreadedWork& work) { work.read(copy_own, from, range, room); });
    return room;
  }

  void write(const Pieces& to, Range range, const char* from) const {
    if (to.contiguous(range.begin, range.bytes) == from) return;
    divide(2 * range.bytes, [&](ThreadedWork& work) { work.write(copy_own, to, range, from); });
  }

  void fold(const Fold& fold, const void* first, const void* second, void* out,
            std::size_t bytes) const {
    const void* const in[] = {first, second};
    divide(3 * bytes, [&](ThreadedWork& work) { work.fold(fold, in, 2, &out, 1, bytes); });
  }
};

}  // namespace paropt
