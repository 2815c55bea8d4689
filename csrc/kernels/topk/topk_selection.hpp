// The largest scaled entries of a range, as a bitmap. Part of topk_encode.cpp.
//
// Magnitudes are compared by their keys; see FloatBits. A sample, or the last step, gives a narrow
// `band` of keys in which the threshold probably lies. One sweep adds the gradient, marks the
// entries above the band, and lists the few within it. The exact threshold is found in that list.
// If the band has missed it, the sweep is repeated with a wider one, so the result never depends on
// the guess. Zeros lie below every band.
#pragma once

#include <atomic>
#include <cmath>

#include "base/scratch.hpp"
#include "base/workspace.hpp"
#include "topk_message.hpp"

namespace paropt {
namespace {

constexpr std::size_t kChunk = 32768;        // entries that a thread sweeps at a time
constexpr std::size_t kStrip = kScaleBlock;  // entries that are added, and then marked
// Below this density, a step mostly waits for memory or is scalar, and is no faster with AVX-512.
constexpr double kMinWideDensity = 0.125;

// What the sweep has found in a chunk.
struct Chunk {
  std::size_t above;   // entries above the band
  std::size_t listed;  // entries within it
  std::size_t offset;  // of those in the list of the range
  std::size_t before;  // selected entries in earlier chunks
  std::size_t nonfinite;
  std::uint64_t peak;  // the largest finite key, without scales
};

template <class T>
struct Band {
  KeyOf<T> least;
  KeyOf<T> most;
};

// A thread's work on one chunk.
template <class T>
struct Sweep {
  const TopKSource<T> source;
  const Scaling scaling;
  const Band<T> band;
  std::uint64_t* bitmap;  // of the range
  DotProducts* dots;      // of the range's blocks
  std::uint16_t* places;  // of the listed entries, from the start of the chunk
  KeyOf<T>* keys;         // of the listed entries
  Chunk chunk;
};

// Returns how many of n entries a density selects.
std::size_t count_of(std::size_t n, double density) {
  return std::min(n, static_cast<std::size_t>(std::ceil(density * static_cast<double>(n))));
}

// Returns the largest finite key of some entries, and counts the others.
template <class T>
__attribute__((noinline)) KeyOf<T> finite_peak(const T* x, std::size_t n, std::size_t& nonfinite) {
  KeyOf<T> peak = 0;
  for (std::size_t i = 0; i < n; ++i) {
    nonfinite += key_of(x[i]) >= FloatBits<T>::kInfinity;
    peak = std::max(peak, key_of(finite_or_zero(x[i])));
  }
  return peak;
}

// Returns the largest finite magnitude of entries with this largest key, and updates their chunk.
template <class T>
PAROPT_ALWAYS_INLINE T note_peak(KeyOf<T> peak, const T* x, std::size_t n, Chunk& chunk) {
  if (peak >= FloatBits<T>::kInfinity) peak = finite_peak(x, n, chunk.nonfinite);
  chunk.peak = std::max<std::uint64_t>(chunk.peak, peak);
  return from_key<T>(peak);
}

// Returns the sum of term(0) to term(count - 1), in the order of a GPU's thread block.
template <class Term>
double ordered_sum(std::size_t count, const Term& term) {
  std::size_t width = kRangeLanes;
  while (width > 1 && width / 2 >= count) width /= 2;  // further lanes would only add zeros
  double lanes[kRangeLanes];
  std::fill_n(lanes, width, 0.0);
  for (std::size_t i = 0; i < count; ++i) lanes[i % kRangeLanes] += term(i);
  for (std::size_t half = width / 2; half > 0; half /= 2) {
    for (std::size_t j = 0; j < half; ++j) lanes[j] += lanes[j + half];
  }
  return lanes[0];
}

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/ones_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/mask_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/topk/topk_sweep_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS

namespace paropt {
namespace {

// Call allocate() and begin(). Then call sweep() for each of chunks_left(), on any threads, and
// find_threshold(), until no chunks are left.
template <class T>
class Selection {
 public:
  using Key = KeyOf<T>;

  // Takes its arrays. Only a band with many ties touches more than a few percent of the list.
  void allocate(const TopKSource<T>& source, const TopKRule& rule, Arena& arena) {
    source_ = &source;
    n_ = source.range.n;
    k_ = count_of(n_, rule.density);
    scaling_ = {rule.weight, rule.density, 0, 0};
    chunk_count_ = ceil_div(n_, kChunk);
    is_done_ = n_ == 0;
    chunks_ = arena.take<Chunk>(chunk_count_);
    bitmap = arena.take<std::uint64_t>(ceil_div(n_, kStrip) * kStrip / 64);
    block_dots_ = arena.take<DotProducts>(source.range.blocks);
    if (source.block_dots) block_dots_ = source.block_dots;
    places_ = arena.take<std::uint16_t>(n_);
    keys_ = arena.take<Key>(n_);
  }

  // Chooses the first band.
  void begin() {
    if (is_done_) return;
    std::fill_n(chunks_, chunk_count_, Chunk{});
    if (source_->range.borders) measure_range();
    // A margin beyond the noise of so many entries would list more than a sample does.
    const Hint& hint = *source_->hint;
    const double widest = kOctave * (1.0 / 48 + 3 / std::sqrt(k_));
    const bool is_hinted = hint.n == n_ && hint.k == k_ && hint.margin <= widest;
    band_ = is_hinted ? band_of(hint.cut - std::min(hint.cut, hint.margin), hint.cut + hint.margin)
                      : sampled_band();
  }

  std::size_t chunks_left() const { return is_done_ ? 0 : chunk_count_; }

  // Compares a chunk with the band. The first sweep also adds the gradient.
  void sweep(std::size_t c) {
    const std::size_t first = c * kChunk;
    const std::size_t end = std::min(n_, first + kChunk);
    const Scratch<std::uint16_t> places(kChunk + 64);
    const Scratch<Key> keys(kChunk);
    Sweep<T> own{*source_, scaling_, band_, bitmap, block_dots_, places, keys, chunks_[c]};
    own.chunk.above = 0;
    own.chunk.listed = 0;
    const auto loop = scaling_.density < kMinWideDensity ? PAROPT_DISPATCH_AVX2(sweep_part<T>)
                                                         : PAROPT_DISPATCH(sweep_part<T>);
    const auto visit = [&](const T* gradient, std::size_t at, std::size_t count) {
      loop(own, gradient, at, at + count);
    };
    if (misses_ > 0) {
      visit(nullptr, first, end - first);
    } else {
      source_->gradient.for_each(first, end, visit, kStrip);
      if (source_->range.borders) scale_dots(first, end);
    }
    own.chunk.offset = listed_.fetch_add(own.chunk.listed);
    std::copy_n(places.data(), own.chunk.listed, places_ + own.chunk.offset);
    std::copy_n(keys.data(), own.chunk.listed, keys_ + own.chunk.offset);
    chunks_[c] = own.chunk;
  }

  // Completes the results if the threshold lies in the band, and otherwise widens the band.
  void find_threshold() {
    if (is_done_) return;
    std::size_t above = 0;
    for (std::size_t c = 0; c < chunk_count_; ++c) above += chunks_[c].above;
    const std::size_t listed = listed_.exchange(0);
    const bool are_too_few = above + listed < k_;
    if (above >= k_ || (are_too_few && band_.least > 1)) {
      ++misses_;
      band_ = misses_ == 1 ? sampled_band() : band_of(0, kAll);
      return;
    }
    const Cutoff<Key> cut =
        are_too_few ? Cutoff<Key>{0, 0} : threshold_of_keys(keys_, listed, k_ - above);
    mark_listed(cut);
    update_hint(cut.key);
    if (source_->range.borders) sum_dots();
    is_done_ = true;
  }

  // Returns the position after so many selected entries.
  std::size_t end_of(std::size_t selected) const {
    if (selected == 0) return 0;
    const auto begins_before = [=](const Chunk& chunk) { return chunk.before < selected; };
    const Chunk* chunk = std::partition_point(chunks_, chunks_ + chunk_count_, begins_before) - 1;
    const std::size_t first = (chunk - chunks_) * kChunk;
    return PAROPT_DISPATCH_AVX2(skip_ones(bitmap, first, selected - chunk->before));
  }

  // The results.
  std::uint64_t* bitmap;
  std::size_t count = 0;      // of its ones
  std::size_t nonfinite = 0;  // entries of the sum
  T threshold = 0;            // the smallest selected magnitude if that is finite, or 0
  T peak = 0;                 // the largest finite one, or 0
  DotProducts dots = {0, 0};  // of the scaled range

 private:
  static constexpr std::uint64_t kAll = FloatBits<T>::kMagnitude;
  static constexpr Key kOctave = FloatBits<T>::kInfinity & -FloatBits<T>::kInfinity;
  static constexpr std::size_t kLine = 16;        // consecutive entries of a sample
  static constexpr std::size_t kMaxLines = 2048;  // of a sample

  static Band<T> band_of(std::uint64_t least, std::uint64_t most) {
    return {static_cast<Key>(std::clamp<std::uint64_t>(least, 1, kAll)),
            static_cast<Key>(std::min(most, kAll))};
  }

  // Finds the mean square of the range before this step.
  void measure_range() {
    const TopKRange& range = source_->range;
    const double sum = ordered_sum(range.blocks, [&](std::size_t b) {
      return source_->mean_squares[b] * (range.borders[b + 1] - range.borders[b]);
    });
    scaling_.mean_square = sum / n_;
    scaling_.rms = std::sqrt(scaling_.mean_square);
  }

  // Divides the dot products of the blocks in [first, end) by their squared scales.
  void scale_dots(std::size_t first, std::size_t end) {
    const TopKRange& range = source_->range;
    const std::size_t last = range.block_at(end - 1);
    for (std::size_t b = range.block_at(first); b <= last; ++b) {
      block_dots_[b] = block_dots_[b].scaled(range.unit<T>(source_->message, b));
    }
  }

  void sum_dots() {
    const std::size_t blocks = source_->range.blocks;
    dots.squares = ordered_sum(blocks, [&](std::size_t b) { return block_dots_[b].squares; });
    dots.products = ordered_sum(blocks, [&](std::size_t b) { return block_dots_[b].products; });
  }

  // Writes the keys of a line. Before the first sweep, its own squares stand for its block's.
  void sample_line(std::size_t at, Key* keys) const {
    const TopKRange& range = source_->range;
    T sums[kLine];
    double squares = 0;
    std::copy_n(source_->residual + at, kLine, sums);
    const auto add = [&](const T* terms, std::size_t, std::size_t) {
      for (std::size_t j = 0; j < kLine; ++j) sums[j] += terms[j];
      if (!range.borders) return;
      for (std::size_t j = 0; j < kLine; ++j) squares += double{terms[j]} * terms[j];
    };
    if (misses_ == 0) source_->gradient.for_each(at, at + kLine, add, kLine);
    T factor = 1;
    if (range.borders && misses_ > 0) {
      factor /= range.unit<T>(source_->message, range.block_at(at));
    } else if (range.borders) {
      double running = source_->mean_squares[range.block_at(at)];
      factor /= scale_of<T>(scaling_.code(scaling_.update(running, squares / kLine), T{0}));
    }
    for (std::size_t j = 0; j < kLine; ++j) keys[j] = key_of(sums[j] * factor);
  }

  // Writes the keys of a line at a hashed place in each of so many equal strata.
  void sample(std::size_t lines, Key* keys) const {
    const std::size_t stratum = n_ / lines;
    const auto place = [&](std::size_t line) {
      const std::uint64_t hash = (line + 1 + misses_ * lines) * 0x9e3779b97f4a7c15;
      return line * stratum + ((hash >> 32) * (stratum - kLine) >> 32);
    };
    for (std::size_t line = 0; line < lines; ++line) {
      const std::size_t soon = place(std::min(line + 8, lines - 1));
      __builtin_prefetch(source_->gradient.address(soon));
      __builtin_prefetch(source_->residual + soon);
      sample_line(place(line), keys + line * kLine);
    }
  }

  // Returns a band around the threshold of a sample. The entries of a line tend to be selected
  // together, so the error is estimated from the differences between neighboring lines.
  Band<T> sampled_band() const {
    const auto lines =
        std::min({static_cast<std::size_t>(0.4 * std::sqrt(n_)), n_ / 128, kMaxLines});
    if (lines < 8) return band_of(0, kAll);
    const std::size_t size = lines * kLine;
    const Scratch<Key> keys(size);
    sample(lines, keys);
    const auto key_at = [&](double rank) -> std::uint64_t {
      return rank < 1 ? kAll : rank > size ? 0 : threshold_of_keys(keys.data(), size, rank).key;
    };
    const double rank = static_cast<double>(size) * k_ / n_;
    const std::uint64_t guess = key_at(rank);
    double variance = 1;
    double last = rank / lines;
    for (const Key* line = keys; line < keys + size; line += kLine) {
      const double above = std::count_if(line, line + kLine, [=](Key key) { return key > guess; });
      variance += (above - last) * (above - last) / 2;
      last = above;
    }
    const double slack = (misses_ > 0 ? 12 : 3) * (std::sqrt(variance) + 1);
    return band_of(key_at(rank + slack), key_at(rank - slack));
  }

  // Marks the listed entries that reach the threshold, where ties go to the lowest position.
  void mark_listed(Cutoff<Key> cut) {
    for (std::size_t c = 0; c < chunk_count_; ++c) {
      Chunk& chunk = chunks_[c];
      std::uint64_t* const words = bitmap + c * kChunk / 64;
      const std::size_t end = chunk.offset + chunk.listed;
      std::size_t selected = chunk.above;
      for (std::size_t i = chunk.offset; i < end; ++i) {
        const bool is_tied = (keys_[i] == cut.key) & (cut.ties > 0);
        const std::uint64_t is_selected = (keys_[i] > cut.key) | is_tied;
        words[places_[i] / 64] |= is_selected << places_[i] % 64;
        cut.ties -= is_tied;
        selected += is_selected;
      }
      chunk.before = count;
      count += selected;
      nonfinite += chunk.nonfinite;
      peak = std::max(peak, from_key<T>(chunk.peak));
    }
    if (nonfinite >= k_) peak = 0;
    threshold = finite_or_zero(from_key<T>(cut.key));
  }

  // Leaves the next step a band that covers thrice the recent moves of the threshold.
  void update_hint(Key key) const {
    Hint& hint = *source_->hint;
    const std::uint64_t move = key > hint.cut ? key - hint.cut : hint.cut - key;
    const std::uint64_t margin = std::max<std::uint64_t>(
        {kOctave / 512, 3 * std::min<std::uint64_t>(move, kOctave / 8), hint.margin / 8 * 7});
    hint = {n_, k_, 0, key, margin};
  }

  const TopKSource<T>* source_;
  std::size_t n_;
  std::size_t k_;
  std::size_t chunk_count_;
  std::size_t misses_ = 0;  // sweeps whose band did not hold the threshold
  bool is_done_;
  Scaling scaling_;
  Band<T> band_;
  Chunk* chunks_;
  DotProducts* block_dots_;
  std::uint16_t* places_;
  Key* keys_;
  alignas(64) std::atomic<std::size_t> listed_{0};
};

}  // namespace
}  // namespace paropt
