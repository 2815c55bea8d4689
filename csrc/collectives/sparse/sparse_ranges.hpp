// The choice of a sparse scheme, and the ranges of the ranks.
//
// paropt_hpc/exchange/sparse_sum/ranges.py explains both, and is the reference. The bounds must be
// equal to its own, since they decide which entries "reselect" drops.
#pragma once

#include <algorithm>
#include <cstdint>
#include <numeric>
#include <vector>

#include "base/common.hpp"

namespace paropt {

enum class Scheme { automatic, allgather, split, reselect, dense };

using Bounds = std::vector<std::uint64_t>;       // rank r sums [bounds[r], bounds[r + 1])
using EntryCounts = std::vector<std::uint64_t>;  // of the message of each rank

struct Network {
  double latency, bandwidth;
  double dense_seconds;  // of an all-reduce of the whole vector
};

// The totals of all messages.
struct Load {
  double entries = 0, bytes = 0, index_bytes = 0;
  double union_size = 0;  // indices that occur in any message
};

inline Scheme choose_scheme(int ranks, const Load& load, double item, const Network& network) {
  constexpr double kCode = 0.7e-9, kDecodeAdd = kCode + 1.5e-9, kLongGather = 512 * 1024;
  const double rounds = bit_width(ranks - 1), others = (ranks - 1.0) / ranks;
  const double entries = std::max(1.0, load.entries), own = load.entries / ranks;
  const double widening = std::max(0.0, item - (load.bytes - load.index_bytes) / entries);
  const auto gather = [&](double bytes) {
    return (bytes < kLongGather ? rounds : ranks - 1) * network.latency +
           others * bytes / network.bandwidth;
  };
  const double parts =
      (ranks - 1 + 2 * rounds) * network.latency + others * load.bytes / ranks / network.bandwidth;
  const double summing =
      own * (2 * kCode + kDecodeAdd) + load.union_size * (kCode / ranks + kDecodeAdd);
  const double dense = network.dense_seconds + own * kDecodeAdd;
  const double allgather = gather(load.bytes) + load.entries * kDecodeAdd;
  const double split =
      parts + gather(load.union_size * (load.bytes / entries + widening)) + summing;
  if (dense <= std::min(allgather, split)) return Scheme::dense;
  return allgather <= split ? Scheme::allgather : Scheme::split;
}

inline std::size_t sample_count(const EntryCounts& counts) {
  constexpr std::size_t kSamplesPerRank = 24, kMaxSamples = 1024, kEntriesPerSample = 16;
  const std::size_t longest = *std::max_element(counts.begin(), counts.end());
  const std::size_t fair = std::max<std::size_t>(longest > 0, longest / kEntriesPerSample);
  return std::min({kSamplesPerRank * counts.size(), kMaxSamples, fair});
}

// `samples` has equally many indices of each rank.
template <class I>
Bounds range_bounds(std::uint64_t n, const std::vector<I>& samples, const EntryCounts& counts) {
  const std::size_t ranks = counts.size(), columns = samples.size() / ranks;
  std::vector<std::size_t> order(samples.size());
  std::iota(order.begin(), order.end(), 0);
  std::stable_sort(order.begin(), order.end(),
                   [&](std::size_t a, std::size_t b) { return samples[a] < samples[b]; });
  const auto weight = [&](std::size_t at) { return 1.0 * counts[order[at] / columns] / columns; };
  const std::uint64_t entries = std::accumulate(counts.begin(), counts.end(), std::uint64_t{0});
  Bounds bounds{0};
  double before = 0;
  for (std::size_t rank = 1, at = 0; rank < ranks; ++rank) {
    // A sample is in the middle of the entries that it represents.
    const double share = static_cast<double>(entries * rank) / ranks;
    while (at + 1 < order.size() && before + weight(at) - weight(at) / 2 < share) {
      before += weight(at++);
    }
    const auto even = static_cast<std::uint64_t>(rank * (1.0 * n / ranks));
    bounds.push_back(std::min<std::uint64_t>(n, order.empty() ? even : samples[order[at]]));
  }
  bounds.push_back(n);
  return bounds;
}

inline bool are_bounds_of(const Bounds& bounds, std::size_t ranks, std::uint64_t n) {
  return bounds.size() == ranks + 1 && bounds[0] == 0 && bounds[ranks] == n &&
         std::is_sorted(bounds.begin(), bounds.end());
}

}  // namespace paropt
