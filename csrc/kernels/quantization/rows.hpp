// Divides the rows of the quantizers among threads.
#pragma once

#include <algorithm>
#include <atomic>
#include <type_traits>

#include "base/parallel.hpp"
#include "base/pieces.hpp"
#include "few_bits_format.hpp"

namespace paropt::few_bits {

// A row takes several times as long as a row of the simpler kernels, so threads pay sooner.
constexpr std::size_t kWorkPerEntry = 8;

// Call visit(first, end) for one range of rows on each thread. A row has so many `messages`.
template <class Visit>
void share_rows(std::size_t rows, const Visit& visit, std::size_t messages = 1) {
  parallel_shares(rows, 1, threads_for(rows * kRow * kWorkPerEntry * messages), visit);
}

// Call visit(entries, number) for each row. The last one is padded with zeros.
template <class T, class Visit>
void for_rows(Segmented<T> gradient, std::size_t n, const Visit& visit) {
  const auto of_part = [&](T* part, std::size_t at, std::size_t count) {
    for (; count >= kRow; part += kRow, at += kRow, count -= kRow) visit(part, at / kRow);
    if (count == 0) return;
    std::remove_const_t<T> padded[kRow] = {};
    if constexpr (std::is_const_v<T>) std::copy_n(part, count, padded);
    visit(padded, at / kRow);
    if constexpr (!std::is_const_v<T>) std::copy_n(padded, count, part);
  };
  share_rows(ceil_div(n, kRow), [&](std::size_t first, std::size_t end) {
    gradient.for_each(first * kRow, std::min(n, end * kRow), of_part, kRow);
  });
}

// The largest key among some entries of the rows that any thread shows to it.
template <class T>
class LargestKey {
 public:
  void include(const T* row, std::size_t stride) {
    KeyOf<T> own = 0;
    for (std::size_t i = 0; i < kRow; i += stride) own = std::max(own, key_of(row[i]));
    KeyOf<T> seen = largest_;
    while (seen < own && !largest_.compare_exchange_weak(seen, own)) continue;
  }
  KeyOf<T> key() const { return largest_; }

 private:
  std::atomic<KeyOf<T>> largest_{0};
};

}  // namespace paropt::few_bits
