// Loops over consecutive ranges of an array on OpenMP threads.
//
// The ranges cover [0, n) and begin at multiples of `unit`. `work` is the length of a simple loop
// that takes as long as all of them.
#pragma once

#include <algorithm>
#include <atomic>
#include <exception>
#include <optional>
#include <thread>
#include <vector>

#include "parallel.hpp"

namespace paropt {

inline std::size_t threads_for_ranges(std::size_t n, std::size_t unit, std::size_t work) {
  return n <= unit ? 1 : threads_for(work);
}

// Call body(first, end) for ranges that fit the caches, which start in ascending order. All
// threads round and flush as the caller does. Throws what the lowest range has thrown.
template <class Body>
void parallel_ranges(std::size_t n, std::size_t unit, std::size_t work, const Body& body) {
  const std::size_t threads = threads_for_ranges(n, unit, work);
  if (threads == 1) return n > 0 ? body(0, n) : void();
  const std::size_t ranges = std::max(8 * (work / entries_per_thread()), 2 * threads);
  const std::size_t length = ceil_div(ceil_div(n, unit), ranges) * unit;
  parallel_tasks(ceil_div(n, length), threads,
                 [&](std::size_t i) { body(i * length, std::min(n, (i + 1) * length)); });
}

// Call task(row, i) for every i below count(row), for all rows of a table in one parallel loop.
template <class Row, class Count, class Task>
void parallel_rows(std::vector<Row>& rows, std::size_t threads, const Count& count,
                   const Task& task) {
  std::vector<std::size_t> before(rows.size() + 1);
  for (std::size_t r = 0; r < rows.size(); ++r) before[r + 1] = before[r] + count(rows[r]);
  parallel_tasks(before.back(), threads, [&](std::size_t i) {
    const std::size_t r = std::upper_bound(before.begin(), before.end(), i) - before.begin() - 1;
    task(rows[r], i - before[r]);
  });
}

inline void parallel_copy(void* to, const void* from, std::size_t bytes) {
  parallel_ranges(bytes, 64, bytes / 4, [=](std::size_t first, std::size_t end) {
    std::memcpy(static_cast<char*>(to) + first, static_cast<const char*>(from) + first,
                end - first);
  });
}

// For output whose place depends on all that precedes it: call body(first, end, sum_before), where
// sum_before(x) waits for the lower ranges and returns the sum of their x. All ranges call it once,
// or twice for two sums. This is the chained scan of S. Yan, G. Long and Y. Zhang, "StreamScan",
// PPoPP 2013.
//
// Returns the first sum. Returns nothing if threads would not pay or a range has thrown: the caller
// then runs its serial loop, so that errors do not depend on the threads either.
template <class Body>
std::optional<std::uint64_t> try_parallel_scan(std::size_t n, std::size_t unit, std::size_t work,
                                               const Body& body) {
  if (threads_for_ranges(n, unit, work) == 1) return {};
  struct {
    alignas(64) std::atomic<std::size_t> reached{0};
    std::uint64_t sum = 0;
  } chains[2];
  std::atomic<bool> failed{false};
  parallel_ranges(n, unit, work, [&](std::size_t first, std::size_t end) {
    auto* chain = chains;
    const auto sum_before = [&](std::uint64_t x) {
      for (unsigned polls = 0; chain->reached != first; ++polls) {
        if (failed) throw std::exception();
        if (polls > 4096) std::this_thread::yield();
      }
      const std::uint64_t before = chain->sum;
      chain->sum += x;
      chain++->reached = end;
      return before;
    };
    try {
      if (!failed) body(first, end, sum_before);
    } catch (const std::exception&) {
      failed = true;
    }
  });
  return failed ? std::nullopt : std::optional(chains[0].sum);
}

}  // namespace paropt
