// A parallel loop in which each thread begins with its own range, and then helps the others.
//
// Equal ranges would wait for the slowest thread: one that wakes late, or whose data is in the
// cache of another chiplet. Short ranges in turns would break the prefetching, and move the data
// between the caches in every pass. This is the affinity scheduling of E. P. Markatos and T. J.
// LeBlanc, IEEE TPDS 5(4), 1994.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <vector>

#include "threads.hpp"

namespace paropt {

// Hands out the parts of a loop, so many for each thread.
class BalancedParts {
 public:
  BalancedParts(std::size_t threads, std::size_t each) : ranges_(threads), each_(each) {}

  // Return a part that no thread has had. There must be one.
  std::size_t take() {
    const std::size_t own = own_number() % ranges_.size();
    for (std::size_t i = own;; i = (i + 1) % ranges_.size()) {
      Range& range = ranges_[i];
      if (range.taken >= each_ || range.taken++ >= each_) continue;
      return i * each_ + (i == own ? range.from_front++ : each_ - 1 - range.from_back++);
    }
  }

 private:
  struct alignas(64) Range {
    std::atomic<std::size_t> taken{0};
    std::atomic<std::size_t> from_front{0};
    std::atomic<std::size_t> from_back{0};
  };

  // The module _mpi cannot ask OpenMP. Two threads with the same range only lose their affinity.
  static std::size_t own_number() {
    static std::atomic<std::size_t> known{0};
    thread_local const std::size_t number = known++;
    return number;
  }

  std::vector<Range> ranges_;
  std::size_t each_;
};

// Call body(part, parts) for all parts of a loop, which is worth at most `grains` of them.
// `threads` is a result of threads_for, and `run` has the team.
template <class Body>
void parallel_balanced(std::size_t grains, std::size_t threads, const Body& body,
                       decltype(&run_on_team) run = run_on_team) {
  constexpr std::size_t kMaxEach = 8;
  if (threads == 1) return body(0, 1);
  const std::size_t each = std::clamp<std::size_t>(grains / threads, 1, kMaxEach);
  BalancedParts parts(threads, each);
  const auto task = [&] { body(parts.take(), threads * each); };
  const auto call = [](const void* closure, std::size_t) {
    (*static_cast<decltype(task)*>(closure))();
  };
  run(threads * each, Schedule::dynamic, {&task, call});
}

}  // namespace paropt
