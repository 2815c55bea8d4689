// The k entries of largest magnitude of a vector, exact, in one pass over it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/common.hpp"
#include "base/pieces.hpp"

namespace paropt {

// Speeds up the next search over a vector that has changed little. The caller keeps it between
// calls, and sets it to zero at first. Any content is safe: the result never depends on it.
struct Hint {
  std::uint64_t n, k, type;   // of the search that wrote it; others ignore it
  std::uint64_t cut, margin;  // lowest key that won; how far below it the next search starts
};

// Write the positions and values of the k largest entries of `acc` to indices and values, k each,
// positions ascending, and return how many entries of acc are infinite or NaN.
//
// acc is gradient when residual is null. Otherwise acc = residual + gradient, and residual is left
// as acc with the selected entries set to 0; it must not overlap gradient.
//
// Magnitudes are compared by key (see FloatBits), among equal ones the lowest position wins. The
// result does not depend on the number of threads.
//
// k <= n. I is std::uint32_t (n <= 2^32) or std::uint64_t. Working memory: at most
// max(2k, k + 16384) entries and 1 MB per thread, 16 bytes per 16384 entries of acc included; the
// calling thread keeps it for its next call. T is float, double, Float16 or BFloat16.
template <class T, class I>
std::size_t topk(Segmented<const T> gradient, T* residual, std::size_t n, std::size_t k, I* indices,
                 T* values, Hint* hint = nullptr);

// The limit of the selected entries: all keys above `key` win, and the first `ties` candidates
// equal to it.
template <class T>
struct Cutoff {
  KeyOf<T> key;
  std::size_t ties;
};

// The cut for the k largest of m keys of 32 or 64 bits, 0 < k <= m.
template <class Key>
Cutoff<Key> threshold_of_keys(const Key* keys, std::size_t m, std::size_t k);

// Entries whose key reaches a bound, and those that are infinite or NaN.
struct Reach {
  std::size_t found, nonfinite;
  std::vector<std::size_t> before;  // found before each block: where a thread starts to write
};

// Count them in acc, defined as for topk. A residual is left as acc.
template <class T>
Reach count_at_least(const T* gradient, T* residual, std::size_t n, KeyOf<T> bound);

// List those of acc that reach the bound, ascending. `clear` is null, or acc to set them to 0.
template <class T, class I>
void take_at_least(const T* acc, T* clear, std::size_t n, KeyOf<T> bound, const Reach& reach,
                   I* indices, T* values);

}  // namespace paropt
