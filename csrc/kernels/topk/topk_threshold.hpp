// The cut of top-k: the key of the k-th largest candidate. Part of topk.cpp, below its loops.
#pragma once

#include <algorithm>
#include <atomic>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <vector>

#include "base/parallel.hpp"
#include "base/scratch.hpp"

namespace paropt {

constexpr std::size_t kMaxKeys = 16384;  // in a list of keys
constexpr std::size_t kGuide = 2048;     // sampled keys that narrow the search
constexpr unsigned kBinBits = 11;
// Listing or counting a key takes as long as so many entries of a simple loop.
constexpr std::size_t kKeyWork = 2;

// The loop `key_range` on all threads.
template <class T>
void parallel_key_range(const T* values, std::size_t m, KeyOf<T>& least, KeyOf<T>& most) {
  least = most = key_of(values[0]);
  std::mutex mutex;
  parallel_shares(m, 64, threads_for(m), [&](std::size_t first, std::size_t end) {
    KeyOf<T> low, high;
    PAROPT_DISPATCH_BY_LENGTH(m, key_range(values + first, end - first, low, high));
    const std::lock_guard lock(mutex);
    least = std::min(least, low), most = std::max(most, high);
  });
}

// The loop `narrow` on all threads. Which keys a full list has depends on them, the cut does not.
template <class T>
std::size_t parallel_narrow(const T* values, std::size_t m, KeyOf<T> least, KeyOf<T> most,
                            KeyOf<T>* keys, std::size_t& above) {
  const std::size_t threads = threads_for(kKeyWork * m);
  if (threads == 1)
    return PAROPT_DISPATCH_BY_LENGTH(m, narrow(values, m, least, most, keys, kMaxKeys, above));
  std::atomic<std::size_t> all_inside{0}, all_above{0};
  parallel_shares(m, 64, threads, [&](std::size_t first, std::size_t end) {
    const Scratch<KeyOf<T>> own(kMaxKeys + kSlack);
    std::size_t higher = 0;
    const std::size_t inside = PAROPT_DISPATCH_BY_LENGTH(
        m, narrow(values + first, end - first, least, most, own.data(), kMaxKeys, higher));
    const std::size_t at = std::min(all_inside.fetch_add(inside), kMaxKeys);
    std::copy_n(own.data(), std::min(inside, kMaxKeys - at), keys + at);
    all_above += higher;
  });
  above += all_above;
  return all_inside;
}

// The cut for the k largest of m keys, 0 < k <= m. Overwrites the list: each round counts its keys
// in bins and keeps those of one bin.
template <class Key>
Cutoff<Key> cut_list(Key* keys, std::size_t m, std::size_t k, std::uint32_t* bins) {
  for (;;) {
    Key least, most;
    PAROPT_DISPATCH_BY_LENGTH(m, key_range(keys, m, least, most));
    if (least == most) return {least, k};
    const unsigned width = bit_width(static_cast<Key>(most - least));
    const unsigned most_bits = m < 256 ? 6 : m < 2048 ? 8 : kBinBits;
    const unsigned shift = width > most_bits ? width - most_bits : 0;
    std::fill_n(bins, ((most - least) >> shift) + 1, 0);
    for (std::size_t i = 0; i < m; ++i) ++bins[static_cast<Key>(keys[i] - least) >> shift];
    std::size_t bin = static_cast<std::size_t>((most - least) >> shift);
    while (bins[bin] < k) k -= bins[bin--];
    const Key low = static_cast<Key>(least + (static_cast<Key>(bin) << shift));
    if (shift == 0) return {low, k};
    const Key high = static_cast<Key>(low + ((Key{1} << shift) - 1));
    std::size_t above = 0;
    m = PAROPT_DISPATCH_BY_LENGTH(m, narrow(keys, m, low, high, keys, m, above));
  }
}

// The same for any number of values, without a list: each round counts the remaining keys in bins
// and continues in the bin of the cut.
template <class T>
Cutoff<T> cut_in_rounds(const T* values, std::size_t m, std::size_t k) {
  using Key = KeyOf<T>;
  Key least, most;
  parallel_key_range(values, m, least, most);
  std::vector<std::size_t> bins(std::size_t{1} << kBinBits);
  while (least < most) {
    const unsigned width = bit_width(static_cast<Key>(most - least));
    const unsigned shift = width > kBinBits ? width - kBinBits : 0;
    std::fill(bins.begin(), bins.end(), 0);
    std::mutex mutex;
    parallel_shares(m, 64, threads_for(kKeyWork * m), [&](std::size_t first, std::size_t end) {
      std::size_t own[std::size_t{1} << kBinBits] = {};
      PAROPT_DISPATCH_BY_LENGTH(m, histogram(values + first, end - first, least, most, shift, own));
      const std::lock_guard lock(mutex);
      for (std::size_t bin = 0; bin < bins.size(); ++bin) bins[bin] += own[bin];
    });
    std::size_t bin = static_cast<std::size_t>((most - least) >> shift);
    while (bins[bin] < k) k -= bins[bin--];
    least = static_cast<Key>(least + (static_cast<Key>(bin) << shift));
    most = std::min<Key>(most, static_cast<Key>(least + ((Key{1} << shift) - 1)));
  }
  return {least, k};
}

// From a sample, whose list it overwrites, choose two keys between which the cut most likely lies,
// if `share` of all keys win.
template <class Key>
void guess_range(Key* keys, std::size_t size, double share, std::uint32_t* bins, Key& least,
                 Key& most) {
  const double rank = static_cast<double>(size) * share;
  const double slack = 4.5 * std::sqrt(rank * (1 - share)) + 4;
  Key copy[kGuide + kSlack];
  std::copy_n(keys, size, copy);
  if (rank > slack) most = cut_list(copy, size, static_cast<std::size_t>(rank - slack), bins).key;
  if (rank + slack + 1 < static_cast<double>(size)) {
    least = cut_list(keys, size, static_cast<std::size_t>(rank + slack) + 1, bins).key;
  }
}

// Find the cut for the k selected entries among m values, 0 < k <= m. If there are many, a sample
// gives two keys between which it most likely lies, and only the keys between these are listed. The
// values may be keys; `keys` has room for kMaxKeys + kSlack, `bins` for 2^kBinBits.
template <class T>
Cutoff<T> find_threshold(const T* values, std::size_t m, std::size_t k, KeyOf<T>* keys,
                         std::uint32_t* bins) {
  using Key = KeyOf<T>;
  Key least = 0, most = FloatBits<T>::kMagnitude;
  if (k == m) {
    parallel_key_range(values, m, least, most);
    return {least, m};
  }
  if (m > 2 * kGuide) {
    for (std::size_t i = 0; i < kGuide; ++i) keys[i] = key_of(values[m / kGuide * i]);
    guess_range(keys, kGuide, static_cast<double>(k) / static_cast<double>(m), bins, least, most);
  }
  for (int round = 0; round < 3; ++round) {
    std::size_t above = 0;
    const std::size_t inside = parallel_narrow(values, m, least, most, keys, above);
    if (above >= k || above + inside < k) break;  // the sample was misleading
    if (least == most) return {least, k - above};
    if (inside <= kMaxKeys) {
      const Cutoff<Key> cut = cut_list(keys, inside, k - above, bins);
      return {cut.key, cut.ties};
    }
    // The listed keys are a sample of all keys in the range.
    const double share = static_cast<double>(k - above) / static_cast<double>(inside);
    for (std::size_t i = 0; i < kGuide; ++i) keys[i] = keys[kMaxKeys / kGuide * i];
    guess_range(keys, kGuide, share, bins, least, most);
  }
  return cut_in_rounds(values, m, k);
}

}  // namespace paropt
