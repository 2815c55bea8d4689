// How top-k reads its input once.
//
// A sample of the input gives a `bound`: a key that slightly more than k entries probably reach.
// One sweep over the input in blocks moves every entry that reaches the bound, a `candidate`, into
// the `pool`; the exact selected entries are then found in the pool, which is small. If fewer than
// k entries reach the bound, the sweep starts again without one. A hint from an earlier search
// replaces the sample and gives fewer candidates.
//
// A full pool (ties, constant vectors, an unlucky sample) is pruned to its best k; their lowest key
// is a better bound for the remaining blocks. So the work per entry is bounded for any input, and
// the result is exact even if a bound is wrong.
//
// With a residual, the selected entries must be 0 in it at the end, when its cache lines are no
// longer in the caches. So candidates are set to 0 as soon as they are copied to the pool, but only
// those that reach the `guess`, the cut as estimated from the sample. The few wrong guesses are
// corrected at the end. At all times an entry of the residual is 0 if it is in the pool and reaches
// the guess, and has its value otherwise.
#include "topk.hpp"

#include <algorithm>
#include <atomic>
#include <cmath>
#include <limits>
#include <memory>
#include <vector>

#include "base/common.hpp"
#include "base/ranges.hpp"
#include "base/workspace.hpp"

namespace paropt {

constexpr std::size_t kSlack = 32;       // entries that vector stores may write past a list
constexpr std::size_t kBlock = 16384;    // entries; a block and its residual fit in L2
constexpr std::size_t kStrip = 2048;     // entries; a strip and its residual fit in L1
constexpr std::size_t kPlaceSlack = 64;  // the same for a list of places

}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/ones_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/count_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/mask_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/topk/topk_loops.hpp"
#include "base/foreach_isa.hpp"
#include "topk_threshold.hpp"

namespace paropt {
namespace {

constexpr std::size_t kLine = 16;  // neighbouring entries sampled together
constexpr std::size_t kMaxLines = 1024;
constexpr std::size_t kSampledFrom = 512;  // shorter vectors are not sampled
constexpr std::size_t kTaskBlocks = 2;     // that a thread sweeps at a time
constexpr std::size_t kFinishWork = 8;     // for a candidate, in entries of a simple loop
constexpr std::size_t kManyFrom = 25;  // one selected entry in so many entries suits collect_many()

// The keys that select candidates; see above.
template <class T>
struct Bounds {
  KeyOf<T> bound, guess;
};

// Reads and writes a hint for keys of type T. The margin is twice the last decrease of the cut, and
// shrinks from call to call while the cut does not decrease. A margin above an eighth of an octave
// would give more candidates than a sample.
template <class T>
struct Memory {
  static constexpr std::uint64_t kType = FloatBits<T>::kInfinity;
  static constexpr std::uint64_t kOctave = kType & (~kType + 1);  // between the keys of x and 2 x
  static constexpr std::uint64_t kFirst = kOctave / 16,
                                 kMinMargin = std::max(kOctave / 256, std::uint64_t{1});

  static bool fits(const Hint* hint, std::size_t n, std::size_t k) {
    return hint != nullptr && hint->n == n && hint->k == k && hint->type == kType;
  }

  static bool useful(const Hint* hint, std::size_t n, std::size_t k) {
    return fits(hint, n, k) && hint->margin <= kOctave / 8;
  }

  static Bounds<T> bounds(const Hint& hint) {
    const std::uint64_t cut = std::min<std::uint64_t>(hint.cut, FloatBits<T>::kMagnitude);
    return {static_cast<KeyOf<T>>(cut - std::min(cut, hint.margin)), static_cast<KeyOf<T>>(cut)};
  }

  static void learn(Hint* hint, std::size_t n, std::size_t k, KeyOf<T> cut) {
    if (hint == nullptr) return;
    std::uint64_t margin = kFirst;
    if (fits(hint, n, k)) {
      const std::uint64_t fall = hint->cut > cut ? std::min(hint->cut - cut, kType) : 0;
      margin = std::max({kMinMargin, 2 * fall, hint->margin - hint->margin / 8});
    }
    *hint = {n, k, kType, cut, margin};
  }
};

// One call of topk.
template <class T, class I>
class Search {
 public:
  Search(Segmented<const T> gradient, T* residual, std::size_t n, std::size_t k)
      : gradient_(gradient),
        residual_(residual),
        n_(n),
        k_(k),
        capacity_(std::min(n, std::max(2 * k, k + kBlock))),
        blocks_(ceil_div(n, kBlock)),
        list_(std::min(n, kBlock) + kSlack),
        threads_(threads_for_ranges(n, kTaskBlocks * kBlock, n)) {
    thread_local Workspace workspace;
    Arena measure(nullptr);
    carve(measure);
    Arena arena(workspace.room(measure.used()));
    carve(arena);
    std::fill_n(runs_, blocks_, Run{});
  }

  std::size_t run(I* indices, T* values, Hint* hint) {
    constexpr Key kNone = FloatBits<T>::kMagnitude + 1;
    if (k_ == 0) {
      gather({kNone, 0});
      return nonfinite_;
    }
    const bool hinted = Memory<T>::useful(hint, n_, k_);
    gather(hinted ? Memory<T>::bounds(*hint) : sampled_bounds());
    if (used_ < k_ && hinted) {
      put_back();
      gather(sampled_bounds());
    }
    if (used_ < k_) {
      put_back();
      gather({0, 0});
    }
    const Cutoff<T> cut = find_threshold(pool_.values, used_, k_, keys_, bins_);
    finish(cut, indices, values);
    Memory<T>::learn(hint, n_, k_, cut.key);
    return nonfinite_;
  }

 private:
  using Key = KeyOf<T>;

  struct List {
    I* positions;
    T* values;
    List from(std::size_t offset) const { return {positions + offset, values + offset}; }
  };

  // The candidates of one block, in order, at `offset` of the pool.
  struct Run {
    std::size_t offset = 0;
    std::uint32_t count = 0;
    bool seen = false;    // gradient added, non-finite entries counted
    bool pooled = false;  // its candidates are in the pool
  };

  void carve(Arena& arena);
  Bounds<T> sampled_bounds() const;
  std::size_t sample(std::size_t lines) const;
  void gather(Bounds<T> bounds);
  bool sweep(Key bound);
  bool collect_block(std::size_t block, Key bound, std::size_t& nonfinite);
  bool reserve(Run& run, std::size_t found);
  Key prune();
  void close_gaps();
  void put_back();
  template <class Visit>
  void for_each_list(std::size_t block, std::size_t end, const Visit& visit) const;
  void finish(Cutoff<T> cut, I* indices, T* values);

  Segmented<const T> gradient_;
  T* residual_;
  std::size_t n_, k_, capacity_, blocks_;
  std::size_t list_;  // scratch entries per thread, for the candidates of a block
  std::size_t threads_;
  List pool_, scratch_;
  Run* runs_;
  Key *keys_, *sample_;
  std::uint32_t* bins_;
  Key guess_ = 0;
  std::size_t strict_after_ = 0;  // entries of later blocks must exceed the bound
  // All threads write these, so they have a cache line of their own.
  alignas(64) std::atomic<std::size_t> used_{0};  // entries of the pool
  std::atomic<std::size_t> nonfinite_{0};
};

template <class T, class I>
void Search<T, I>::carve(Arena& arena) {
  const std::size_t lists = threads_ * list_;
  pool_ = {arena.take<I>(capacity_ + kSlack), arena.take<T>(capacity_ + kSlack)};
  scratch_ = {arena.take<I>(lists), arena.take<T>(lists)};
  runs_ = arena.take<Run>(blocks_);
  keys_ = arena.take<Key>(kMaxKeys + kSlack);
  sample_ = arena.take<Key>(kMaxLines * kLine);
  bins_ = arena.take<std::uint32_t>(std::size_t{1} << kBinBits);
}

// Sample whole cache lines, one at a hashed place in each of equal strata; list their keys.
template <class T, class I>
std::size_t Search<T, I>::sample(std::size_t lines) const {
  const T* addend = runs_[0].seen ? nullptr : residual_;  // when seen, the residual is the sum
  const Segmented<const T> x = runs_[0].seen && residual_ != nullptr ? residual_ : gradient_;
  const std::size_t stratum = n_ / lines;
  const std::size_t lead = -reinterpret_cast<std::uintptr_t>(x.address(0)) / sizeof(T) % kLine;
  const auto place = [=](std::size_t line) {
    const std::uint64_t hash = (line + 1) * 0x9e3779b97f4a7c15;  // Fibonacci hashing
    return (line * stratum + (hash >> 32) % (stratum - 2 * kLine)) / kLine * kLine + lead;
  };
  Key* key = sample_;
  for (std::size_t line = 0; line < lines; ++line) {
    const std::size_t soon = place(std::min(line + 24, lines - 1)), first = place(line);
    __builtin_prefetch(x.address(soon));
    if (addend != nullptr) __builtin_prefetch(addend + soon);
    const auto list = [&](const T* entries, std::size_t, std::size_t) {
      for (std::size_t j = 0; j < kLine; ++j) {
        *key++ = key_of(addend == nullptr ? entries[j] : sum(addend[first + j], entries[j]));
      }
    };
    x.for_each(first, first + kLine, list, kLine);
  }
  return lines * kLine;
}

// The guess is the sampled key with the relative rank of the cut. The bound is a lower sampled key,
// such that fewer than k entries reach it only in a 4.5-sigma event. A larger sample takes longer
// but gives fewer candidates; this size approximately minimises the total time.
template <class T, class I>
Bounds<T> Search<T, I>::sampled_bounds() const {
  if (n_ < kSampledFrom) return {0, 0};
  const double n = static_cast<double>(n_), share = static_cast<double>(k_) / n;
  const double best = std::cbrt(4 * n * n * share) + 2 * std::sqrt(n);
  const auto lines = std::min({static_cast<std::size_t>(best) / kLine + 1, kMaxLines, n_ / 128});
  const double expected = share * static_cast<double>(lines * kLine);
  const auto rank = static_cast<std::size_t>(expected + 4.5 * std::sqrt(expected) + 4);
  if (rank >= lines * kLine) return {0, 0};
  const std::size_t size = sample(lines);
  const Key bound = find_threshold(sample_, size, rank, keys_, bins_).key;
  if (residual_ == nullptr) return {bound, 0};
  return {bound,
          find_threshold(sample_, size, static_cast<std::size_t>(expected) + 1, keys_, bins_).key};
}

// Non-finite entries always reach the guess, so that none is counted twice.
template <class T, class I>
void Search<T, I>::gather(Bounds<T> bounds) {
  strict_after_ = blocks_;
  guess_ = std::min(bounds.guess, FloatBits<T>::kInfinity);
  while (!sweep(bounds.bound)) bounds.bound = prune();
}

// Pool the candidates of all blocks that are not pooled yet; false when the pool ran full.
template <class T, class I>
bool Search<T, I>::sweep(Key bound) {
  std::atomic<bool> full{false};
  parallel_tasks(ceil_div(blocks_, kTaskBlocks), threads_, [&](std::size_t task) {
    const std::size_t end = std::min(blocks_, (task + 1) * kTaskBlocks);
    std::size_t nonfinite = 0;
    for (std::size_t block = task * kTaskBlocks; block < end; ++block) {
      if (runs_[block].pooled || full.load(std::memory_order_relaxed)) continue;
      const Key least = static_cast<Key>(bound + (block > strict_after_));
      if (!collect_block(block, least, nonfinite)) full = true;
    }
    if (nonfinite > 0) nonfinite_ += nonfinite;
  });
  return !full;
}

template <class T, class I>
bool Search<T, I>::collect_block(std::size_t block, Key bound, std::size_t& nonfinite) {
  Run& run = runs_[block];
  const std::size_t first = block * kBlock, count = std::min(kBlock, n_ - first);
  T* residual = residual_ == nullptr ? nullptr : residual_ + first;
  const bool accumulate = residual != nullptr && !run.seen;
  // A single thread writes directly to the pool if a whole block fits.
  const bool direct = threads_ == 1 && capacity_ - used_ >= count;
  const auto thread = static_cast<std::size_t>(threads_ == 1 ? 0 : thread_number());
  const List list = direct ? pool_.from(used_) : scratch_.from(thread * list_);
  std::size_t found = 0;
  const Segmented<const T> x = residual != nullptr && run.seen ? residual_ : gradient_;
  x.for_each(first, first + count, [&](const T* part, std::size_t at, std::size_t length) {
    T* const sums = residual == nullptr ? nullptr : residual_ + at;
    const auto start = static_cast<I>(at);
    const List to = list.from(found);
    if (accumulate && kManyFrom * k_ >= n_) {
      found += PAROPT_DISPATCH_BY_LENGTH(
          n_, collect_many(part, sums, length, start, bound, guess_, to.positions, to.values));
    } else {
      found += PAROPT_DISPATCH_BY_LENGTH(n_, collect(part, sums, accumulate, length, start, bound,
                                                     guess_, to.positions, to.values));
    }
    if (!run.seen && bound > FloatBits<T>::kInfinity) {
      nonfinite +=
          PAROPT_DISPATCH_BY_LENGTH(n_, count_nonfinite(sums == nullptr ? part : sums, length));
    }
  });
  if (!run.seen) {
    // Non-finite entries are candidates unless the bound is above the key of infinity.
    if (bound <= FloatBits<T>::kInfinity || residual != nullptr) {
      nonfinite += PAROPT_DISPATCH_BY_LENGTH(n_, count_nonfinite(list.values, found));
    }
    run.seen = true;
  }
  if (reserve(run, found)) {
    if (direct) return true;
    std::copy_n(list.positions, found, pool_.positions + run.offset);
    std::copy_n(list.values, found, pool_.values + run.offset);
    return true;
  }
  // The pool is full: undo the move. The block comes again after the pool is pruned.
  for (std::size_t i = 0; residual != nullptr && i < found; ++i) {
    residual_[list.positions[i]] = list.values[i];
  }
  return false;
}

template <class T, class I>
bool Search<T, I>::reserve(Run& run, std::size_t found) {
  std::size_t offset = used_;
  do {
    if (capacity_ - offset < found) return false;
  } while (!used_.compare_exchange_weak(offset, offset + found));
  run.offset = offset;
  run.count = static_cast<std::uint32_t>(found);
  run.pooled = true;
  return true;
}

// Reduce the pool to its best k and return their lowest key, the new bound. A whole block then
// fits, so that the next sweep makes progress. An entry of a later block loses a tie against these
// k; an entry of a block that was skipped in between may win it.
template <class T, class I>
KeyOf<T> Search<T, I>::prune() {
  Cutoff<T> cut = find_threshold(pool_.values, used_, k_, keys_, bins_);
  const Key bound = cut.key;
  for (std::size_t block = 0; block < blocks_; ++block) {
    Run& run = runs_[block];
    if (!run.pooled) continue;
    strict_after_ = block;
    I* positions = pool_.positions + run.offset;
    T* values = pool_.values + run.offset;
    run.count = static_cast<std::uint32_t>(PAROPT_DISPATCH_BY_LENGTH(
        n_,
        keep(positions, values, run.count, cut, residual_, guess_, positions, values, run.count)));
  }
  close_gaps();
  guess_ = 0;  // all entries of the pool are 0 in the residual now
  return bound;
}

template <class T, class I>
void Search<T, I>::close_gaps() {
  std::vector<Run*> order;
  for (std::size_t block = 0; block < blocks_; ++block) {
    if (runs_[block].count > 0) order.push_back(&runs_[block]);
  }
  std::sort(order.begin(), order.end(), [](Run* a, Run* b) { return a->offset < b->offset; });
  used_ = 0;
  for (Run* run : order) {
    std::copy_n(pool_.positions + run->offset, run->count, pool_.positions + used_);
    std::copy_n(pool_.values + run->offset, run->count, pool_.values + used_);
    run->offset = used_;
    used_ += run->count;
  }
}

// Empty the pool.
template <class T, class I>
void Search<T, I>::put_back() {
  const std::size_t moved = residual_ == nullptr ? 0 : used_.load();
  parallel_ranges(moved, 1, kFinishWork * moved, [&](std::size_t first, std::size_t end) {
    for (std::size_t i = first; i < end; ++i) residual_[pool_.positions[i]] = pool_.values[i];
  });
  for (std::size_t block = 0; block < blocks_; ++block) {
    runs_[block].pooled = false, runs_[block].count = 0;
  }
  used_ = 0;
}

// Call visit(list, count) for the candidates of the blocks [block, end), in order.
template <class T, class I>
template <class Visit>
void Search<T, I>::for_each_list(std::size_t block, std::size_t end, const Visit& visit) const {
  while (block < end) {
    // Most neighbouring blocks are neighbours in the pool too; handle them together.
    const List list = pool_.from(runs_[block].offset);
    std::size_t count = runs_[block].count;
    while (++block < end && pool_.values + runs_[block].offset == list.values + count) {
      count += runs_[block].count;
    }
    visit(list, count);
  }
}

// Write the selected entries. A thread first counts those of its blocks, since the earlier blocks
// decide where they go and how many ties still win.
template <class T, class I>
void Search<T, I>::finish(Cutoff<T> cut, I* indices, T* values) {
  const auto write = [&](std::size_t first, std::size_t end, Cutoff<T> own, std::size_t at,
                         std::size_t limit) {
    for_each_list(first, end, [&](List list, std::size_t count) {
      at += PAROPT_DISPATCH_BY_LENGTH(n_, keep(list.positions, list.values, count, own, residual_,
                                               guess_, indices + at, values + at, limit - at));
    });
  };
  const auto range = [&](std::size_t first, std::size_t end, auto& sum_before) {
    std::size_t above = 0, tied = 0;
    for_each_list(first, end, [&](List list, std::size_t count) {
      PAROPT_DISPATCH_BY_LENGTH(n_, count_around(list.values, count, cut.key, above, tied));
    });
    const std::size_t taken = std::min<std::size_t>(cut.ties, sum_before(tied));
    const std::size_t ties = std::min(tied, cut.ties - taken), at = sum_before(above + ties);
    write(first, end, {cut.key, ties}, at, at + above + ties);
  };
  if (!try_parallel_scan(blocks_, 1, kFinishWork * used_, range)) write(0, blocks_, cut, 0, k_);
}

}  // namespace

template <class T, class I>
std::size_t topk(Segmented<const T> gradient, T* residual, std::size_t n, std::size_t k, I* indices,
                 T* values, Hint* hint) {
  return Search<T, I>(gradient, residual, n, k).run(indices, values, hint);
}

template <class Key>
Cutoff<Key> threshold_of_keys(const Key* keys, std::size_t m, std::size_t k) {
  const Scratch<Key> list(kMaxKeys + kSlack);
  std::uint32_t bins[std::size_t{1} << kBinBits];
  return find_threshold(keys, m, k, list.data(), bins);
}

template Cutoff<std::uint32_t> threshold_of_keys(const std::uint32_t*, std::size_t, std::size_t);
template Cutoff<std::uint64_t> threshold_of_keys(const std::uint64_t*, std::size_t, std::size_t);

template <class T>
Reach count_at_least(const T* gradient, T* residual, std::size_t n, KeyOf<T> bound) {
  std::vector<std::size_t> before(ceil_div(n, kBlock) + 1);
  std::atomic<std::size_t> nonfinite{0};
  parallel_ranges(n, kBlock, n, [&](std::size_t first, std::size_t end) {
    for (; first < end; first += kBlock) {
      const std::size_t count = std::min(kBlock, n - first);
      T* sums = residual == nullptr ? nullptr : residual + first;
      before[first / kBlock + 1] =
          PAROPT_DISPATCH_BY_LENGTH(n, count_reaching(gradient + first, sums, count, bound));
      const T* acc = residual == nullptr ? gradient + first : sums;
      if (const std::size_t bad = PAROPT_DISPATCH_BY_LENGTH(n, count_nonfinite(acc, count)))
        nonfinite += bad;
    }
  });
  for (std::size_t b = 1; b < before.size(); ++b) before[b] += before[b - 1];
  return {before.back(), nonfinite, std::move(before)};
}

template <class T, class I>
void take_at_least(const T* acc, T* clear, std::size_t n, KeyOf<T> bound, const Reach& reach,
                   I* indices, T* values) {
  parallel_ranges(n, kBlock, n, [&](std::size_t first, std::size_t end) {
    for (; first < end; first += kBlock) {
      const std::size_t count = std::min(kBlock, n - first), at = reach.before[first / kBlock];
      T* residual = clear == nullptr ? nullptr : clear + first;
      PAROPT_DISPATCH_BY_LENGTH(
          n, collect(acc + first, residual, false, count, static_cast<I>(first), bound, bound,
                     indices + at, values + at));
    }
  });
}

#define PAROPT_TOPK(T)                                                                            \
  template std::size_t topk(Segmented<const T>, T*, std::size_t, std::size_t, std::uint32_t*, T*, \
                            Hint*);                                                               \
  template std::size_t topk(Segmented<const T>, T*, std::size_t, std::size_t, std::uint64_t*, T*, \
                            Hint*);                                                               \
  template Reach count_at_least(const T*, T*, std::size_t, KeyOf<T>);                             \
  template void take_at_least(const T*, T*, std::size_t, KeyOf<T>, const Reach&, std::uint32_t*,  \
                              T*);                                                                \
  template void take_at_least(const T*, T*, std::size_t, KeyOf<T>, const Reach&, std::uint64_t*,  \
                              T*);
PAROPT_TOPK(float)
PAROPT_TOPK(double)
PAROPT_TOPK(Float16)
PAROPT_TOPK(BFloat16)

}  // namespace paropt
