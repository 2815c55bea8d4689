#include "reduce.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <numeric>
#include <string>
#include <vector>

#include "base/scratch.hpp"
#include "kernels/index_encoding/index_ranges.hpp"

namespace paropt {

// Bytes of a block of a sparse sum: it stays in the L1 cache while entries are added to it.
constexpr std::size_t kBlock = 16384;
constexpr std::size_t kPlaceSlack = 64;  // entries that may be written past a list of places

}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/ones_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/count_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/scatter_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/sparse_allreduce/reduce_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {

template <class T>
void add(T* out, const T* in, std::size_t n) {
  parallel_shares(n, 64, threads_for(n), [=](std::size_t first, std::size_t end) {
    PAROPT_DISPATCH_AVX2(add_block(out + first, in + first, end - first));
  });
}

template <class T>
void scale(T* out, T factor, std::size_t n) {
  parallel_shares(n, 64, threads_for(n), [=](std::size_t first, std::size_t end) {
    for (std::size_t i = first; i < end; ++i) out[i] *= factor;
  });
}

template <class I>
static bool are_rising(const I* indices, std::size_t k, std::size_t n) {
  std::atomic<bool> all{true};
  parallel_ranges(k, 1, k, [&](std::size_t first, std::size_t end) {
    first -= first > 0;
    if (all && !PAROPT_DISPATCH_AVX2(rising(indices + first, end - first, n))) all = false;
  });
  return all;
}

template <class T, class I>
void scatter_add(T* dense, std::size_t n, const I* indices, const T* values, std::size_t k,
                 T scale) {
  if (k == 0) return;
  // Threads must not meet in an entry, and only ascending indices show that cheaply.
  const std::size_t work = std::min(n, kScatterWork * k);
  if (threads_for_ranges(k, 1, work) > 1 && are_rising(indices, k, n)) {
    return parallel_ranges(k, 1, work, [=](std::size_t first, std::size_t end) {
      const std::size_t count = end - first;
      PAROPT_DISPATCH_AVX2(
          scatter_block(dense, indices + first, values + first, count, count, scale));
    });
  }
  const I most = PAROPT_DISPATCH_AVX2(largest(indices, k));
  if (most >= n) {
    throw std::invalid_argument("indices must be below the length of dense, " + std::to_string(n) +
                                ", got " + std::to_string(most));
  }
  PAROPT_DISPATCH_AVX2(scatter_block(dense, indices, values, k, k, scale));
}

namespace {

constexpr std::size_t kLine = 64;
// Vectors from this size on bypass the caches; shorter ones stay there for the next reader.
constexpr std::size_t kStreamBytes = 4 * 1024 * 1024;

template <class T, class I>
void check_rising(const Sparse<T, I>* vectors, std::size_t count, std::size_t n) {
  for (std::size_t v = 0; v < count; ++v) {
    if (are_rising(vectors[v].indices, vectors[v].k, n)) continue;
    throw std::invalid_argument("indices must be strictly ascending and below the length of dense");
  }
}

// For each vector, the number of its entries below an index.
template <class T, class I>
std::vector<std::size_t> counts_below(const Sparse<T, I>* vectors, std::size_t count,
                                      std::size_t index) {
  std::vector<std::size_t> counts(count);
  for (std::size_t v = 0; index > 0 && v < count; ++v) {
    const I* indices = vectors[v].indices;
    counts[v] = static_cast<std::size_t>(std::lower_bound(indices, indices + vectors[v].k, index) -
                                         indices);
  }
  return counts;
}

template <class T, class I>
std::size_t entries_below(const Sparse<T, I>* vectors, std::size_t count, std::size_t index) {
  const auto counts = counts_below(vectors, count, index);
  return std::accumulate(counts.begin(), counts.end(), std::size_t{0});
}

// Multiply the sums of a block that the entries [from[v], to[v]) of the vectors have made. All are
// read before any is written, since an index may occur in several vectors.
template <class T, class I>
void scale_sums(T* block, std::size_t begin, const Sparse<T, I>* vectors,
                const std::vector<std::size_t>& from, const std::vector<std::size_t>& to,
                T factor) {
  T scaled[kBlock / sizeof(T)];
  const auto for_places = [&](auto visit) {
    for (std::size_t v = 0; v < from.size(); ++v) {
      for (std::size_t at = from[v]; at < to[v]; ++at) visit(vectors[v].indices[at] - begin);
    }
  };
  for_places([&](std::size_t place) { scaled[place] = block[place] * factor; });
  for_places([&](std::size_t place) { block[place] = scaled[place]; });
}

// scatter_sum for the indices [first, n), whose entries begin at `out`.
template <class T, class I>
void sum_range(T* out, std::size_t first, std::size_t n, const Sparse<T, I>* vectors,
               std::size_t count, T scale, T after, bool stream) {
  alignas(kLine) T cached[kBlock / sizeof(T)];
  auto next = counts_below(vectors, count, first), before = next;
  // The first block ends at a cache line, so that all others begin at one.
  const std::size_t odd = reinterpret_cast<std::uintptr_t>(out) % kLine / sizeof(T);
  std::size_t end = 0;
  for (std::size_t begin = first; begin < n; begin = end) {
    end = std::min(n, begin + kBlock / sizeof(T) - (begin == first ? odd : 0));
    const std::size_t bytes = (end - begin) * sizeof(T);
    const bool streams = stream && (begin > first || odd == 0) && bytes % kLine == 0;
    T* const block = streams ? cached : out + (begin - first);
    std::memset(block, 0, bytes);
    for (std::size_t v = 0; v < count; ++v) {
      const auto& [indices, values, k] = vectors[v];
      next[v] =
          PAROPT_DISPATCH_AVX2(add_below(block, begin, end, indices, values, next[v], k, scale));
    }
    if (after != 1) scale_sums(block, begin, vectors, before, next, after), before = next;
    if (!streams) continue;
    PAROPT_DISPATCH_AVX2(stream_lines(reinterpret_cast<char*>(out + (begin - first)),
                                      reinterpret_cast<char*>(block), bytes));
  }
#if PAROPT_X86
  _mm_sfence();
#endif
}

// merge_sum for the indices [first, n).
template <class T, class I>
std::size_t merge_range(std::size_t first, std::size_t n, const Sparse<T, I>* vectors,
                        std::size_t count, I* indices, T* values) {
  alignas(kLine) T block[kBlock / sizeof(T)];
  auto next = counts_below(vectors, count, first);
  std::size_t found = 0;
  for (;;) {
    // The next block begins at the lowest index that is left.
    std::size_t begin = n;
    for (std::size_t v = 0; v < count; ++v) {
      if (next[v] == vectors[v].k) continue;
      begin = std::min<std::size_t>(begin, vectors[v].indices[next[v]]);
    }
    if (begin == n) return found;
    const std::size_t width = std::min(n - begin, kBlock / sizeof(T));
    std::memset(block, 0, width * sizeof(T));
    for (std::size_t v = 0; v < count; ++v) {
      const auto& [at, what, k] = vectors[v];
      next[v] =
          PAROPT_DISPATCH_AVX2(add_below(block, begin, begin + width, at, what, next[v], k, T{1}));
    }
    found += PAROPT_DISPATCH_AVX2(
        take_nonzeros(block, width, static_cast<I>(begin), indices + found, values + found));
  }
}

}  // namespace

template <class T, class I>
void scatter_sum(Segmented<T> dense, std::size_t n, const Sparse<T, I>* vectors, std::size_t count,
                 T scale, T after, bool are_checked) {
  if (!are_checked) check_rising(vectors, count, n);
  parallel_ranges(n, kBlock / sizeof(T), n, [=](std::size_t first, std::size_t end) {
    dense.for_each(first, end, [&](T* part, std::size_t at, std::size_t length) {
      const bool stream = n * sizeof(T) >= kStreamBytes && part == dense.address(at);  // no tile
      sum_range(part, at, at + length, vectors, count, scale, after, stream);
    });
  });
}

template <class T, class I>
std::size_t merge_sum(std::size_t n, const Sparse<T, I>* vectors, std::size_t count, I* indices,
                      T* values) {
  check_rising(vectors, count, n);
  const auto range = [=](std::size_t first, std::size_t end, auto& sum_before) {
    const std::size_t room =
        entries_below(vectors, count, end) - entries_below(vectors, count, first);
    const Scratch<I> own_indices(room);
    const Scratch<T> own_values(room);
    const std::size_t found =
        merge_range<T, I>(first, end, vectors, count, own_indices, own_values);
    const std::size_t at = sum_before(found);
    std::copy_n(own_indices.data(), found, indices + at);
    std::copy_n(own_values.data(), found, values + at);
  };
  const std::size_t work = kCodingWork * entries_below(vectors, count, n);
  const auto found = try_parallel_scan(n, kBlock / sizeof(T), work, range);
  return found ? *found : merge_range(0, n, vectors, count, indices, values);
}

template <class T>
double peak(const T* values, std::size_t n) {
  std::atomic<KeyOf<T>> all{0};
  parallel_shares(n, 64, threads_for(n), [&](std::size_t first, std::size_t end) {
    const KeyOf<T> own = PAROPT_DISPATCH_AVX2(largest_key(values + first, end - first));
    for (KeyOf<T> seen = all; seen < own && !all.compare_exchange_weak(seen, own);) continue;
  });
  const KeyOf<T> key = std::min(all.load(), FloatBits<T>::kInfinity);
  return load<T>(reinterpret_cast<const std::uint8_t*>(&key));
}

template <class T>
int worst_entry(const Pieces& vector, std::size_t first, std::size_t end, std::size_t stride,
                double limit) {
  std::atomic<bool> has_nan{false}, has_large{false};
  const auto judge = [&](const T* part, std::size_t at, std::size_t n) {
    if (stride == 1 && peak(part, n) < limit) return;
    for (std::size_t i = (stride - at % stride) % stride; i < n; i += stride) {
      if (std::abs(part[i]) < limit) continue;
      (std::isnan(part[i]) ? has_nan : has_large).store(true, std::memory_order_relaxed);
    }
  };
  parallel_ranges(end - first, 64, end - first, [&](std::size_t from, std::size_t to) {
    Segmented<const T>(vector).for_each(first + from, first + to, judge);
  });
  return has_large ? 2 : int{has_nan};
}

template double peak(const float*, std::size_t);
template double peak(const double*, std::size_t);
template int worst_entry<float>(const Pieces&, std::size_t, std::size_t, std::size_t, double);
template int worst_entry<double>(const Pieces&, std::size_t, std::size_t, std::size_t, double);

float read_all(const float* in, std::size_t n) {
  std::atomic<float> total{0};
  parallel_shares(n, 64, threads_for(n), [&](std::size_t first, std::size_t end) {
    const float own = PAROPT_DISPATCH_AVX2(sum_all(in + first, end - first));
    for (float seen = total; !total.compare_exchange_weak(seen, seen + own);) continue;
  });
  return total;
}

template void add(float*, const float*, std::size_t);
template void add(double*, const double*, std::size_t);
template void scale(float*, float, std::size_t);
template void scale(double*, double, std::size_t);
template void scatter_add(float*, std::size_t, const std::uint32_t*, const float*, std::size_t,
                          float);
template void scatter_add(float*, std::size_t, const std::uint64_t*, const float*, std::size_t,
                          float);
template void scatter_add(double*, std::size_t, const std::uint32_t*, const double*, std::size_t,
                          double);
template void scatter_add(double*, std::size_t, const std::uint64_t*, const double*, std::size_t,
                          double);

#define PAROPT_INSTANTIATE_SUMS(T, I)                                                          \
  template void scatter_sum(Segmented<T>, std::size_t, const Sparse<T, I>*, std::size_t, T, T, \
                            bool);                                                             \
  template std::size_t merge_sum(std::size_t, const Sparse<T, I>*, std::size_t, I*, T*)
PAROPT_INSTANTIATE_SUMS(float, std::uint32_t);
PAROPT_INSTANTIATE_SUMS(float, std::uint64_t);
PAROPT_INSTANTIATE_SUMS(double, std::uint32_t);
PAROPT_INSTANTIATE_SUMS(double, std::uint64_t);

}  // namespace paropt
