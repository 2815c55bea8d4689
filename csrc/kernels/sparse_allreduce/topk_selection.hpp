// The winners of a range, as a bitmap. Part of topk_encode.cpp, below its loops.
//
// A sample, or the last step, gives a narrow `band` of keys in which the cut probably lies. One
// sweep adds the gradient, marks the entries above the band, and lists the few within it. The exact
// cut is found in that list. If the band has missed it, the sweep is repeated with a wider one, so
// the result never depends on the guess. Zeros lie below every band.
#pragma once

namespace paropt {
namespace {

template <class T>
class Selection {
 public:
  using Key = KeyOf<T>;

  // Only a band with many ties touches more than a few percent of the list.
  void carve(const TopKSource<T>& source, const TopKRule& rule, Arena& arena) {
    source_ = &source, n_ = source.range.n, k_ = count_of(n_, rule.density);
    scaling_ = {rule.weight, rule.density, 0, 0};
    chunk_count_ = ceil_div(n_, kChunk), is_done_ = n_ == 0;
    chunks_ = arena.take<Chunk>(chunk_count_);
    bitmap = arena.take<std::uint64_t>(ceil_div(n_, 64));
    places_ = arena.take<std::uint16_t>(n_), keys_ = arena.take<Key>(n_);
  }

  void begin() {
    if (is_done_) return;
    std::fill_n(chunks_, chunk_count_, Chunk{});
    if (source_->range.borders) measure_range();
    // A margin beyond the noise of so many winners would list more than a sample does.
    const Hint& hint = *source_->hint;
    const double widest = kOctave * (1.0 / 48 + 3 / std::sqrt(k_));
    const bool is_hinted = hint.n == n_ && hint.k == k_ && hint.margin <= widest;
    band_ = is_hinted ? band_of(hint.cut - std::min(hint.cut, hint.margin), hint.cut + hint.margin)
                      : sampled_band();
  }

  // Call sweep() for so many chunks, and then judge(), until none are left.
  std::size_t chunks_left() const { return is_done_ ? 0 : chunk_count_; }

  void sweep(std::size_t c) {
    const std::size_t first = c * kChunk, end = std::min(n_, first + kChunk);
    const Scratch<std::uint16_t> places(kChunk + 64);
    const Scratch<Key> keys(kChunk);
    Sweep<T> own{*source_, scaling_, band_, bitmap, places, keys, chunks_[c]};
    own.chunk.winners = own.chunk.listed = 0;
    const auto visit = [&](const T* gradient, std::size_t at, std::size_t count) {
      PAROPT_DISPATCH(sweep_part(own, gradient, at, at + count));
    };
    misses_ > 0 ? visit(nullptr, first, end - first)
                : source_->gradient.for_each(first, end, visit, kStrip);
    own.chunk.offset = listed_.fetch_add(own.chunk.listed);
    std::copy_n(places.data(), own.chunk.listed, places_ + own.chunk.offset);
    std::copy_n(keys.data(), own.chunk.listed, keys_ + own.chunk.offset);
    chunks_[c] = own.chunk;
  }

  void judge() {
    if (is_done_) return;
    std::size_t above = 0;
    for (std::size_t c = 0; c < chunk_count_; ++c) above += chunks_[c].winners;
    const std::size_t listed = listed_.exchange(0);
    const bool are_too_few = above + listed < k_;
    if (above >= k_ || (are_too_few && band_.least > 1)) {
      band_ = ++misses_ == 1 ? sampled_band() : band_of(0, kAll);
      return;
    }
    finish(are_too_few ? Cut<Key>{0, 0} : cut_of_keys(keys_, listed, k_ - above));
  }

  // The position after so many winners.
  std::size_t end_of(std::size_t winners) const {
    if (winners == 0) return 0;
    const auto begins_before = [=](const Chunk& chunk) { return chunk.before < winners; };
    const Chunk* chunk = std::partition_point(chunks_, chunks_ + chunk_count_, begins_before) - 1;
    const std::size_t first = (chunk - chunks_) * kChunk;
    return first + PAROPT_DISPATCH(find_one(bitmap + first / 64, winners - 1 - chunk->before)) + 1;
  }

  // The results. The threshold and the peak are finite magnitudes of winners, or 0.
  std::uint64_t* bitmap;
  std::size_t count = 0, nonfinite = 0;
  T threshold = 0, peak = 0;

 private:
  static constexpr std::uint64_t kAll = FloatBits<T>::kMagnitude;
  static constexpr Key kOctave = FloatBits<T>::kInfinity & -FloatBits<T>::kInfinity;
  static constexpr std::size_t kLine = 16, kMaxLines = 2048;  // of a sample

  static Band<T> band_of(std::uint64_t least, std::uint64_t most) {
    return {static_cast<Key>(std::clamp<std::uint64_t>(least, 1, kAll)),
            static_cast<Key>(std::min(most, kAll))};
  }

  void measure_range() {
    const auto& [n, borders, blocks] = source_->range;
    double lanes[kRangeLanes] = {};
    for (std::size_t b = 0; b < blocks; ++b) {
      lanes[b % kRangeLanes] += source_->mean_squares[b] * (borders[b + 1] - borders[b]);
    }
    for (std::size_t half = kRangeLanes / 2; half > 0; half /= 2) {
      for (std::size_t j = 0; j < half; ++j) lanes[j] += lanes[j + half];
    }
    scaling_.mean_square = lanes[0] / n, scaling_.rms = std::sqrt(scaling_.mean_square);
  }

  // Before the first sweep, a line stands for its block.
  void sample_line(std::size_t at, Key* keys) const {
    const TopKRange& range = source_->range;
    T sums[kLine], squares = 0, factor = 1;
    std::copy_n(source_->residual + at, kLine, sums);
    const auto add = [&](const T* terms, std::size_t, std::size_t) {
      for (std::size_t j = 0; j < kLine; ++j) sums[j] += terms[j];
      for (std::size_t j = 0; range.borders && j < kLine; ++j) squares += terms[j] * terms[j];
    };
    if (misses_ == 0) source_->gradient.for_each(at, at + kLine, add, kLine);
    if (range.borders && misses_ > 0) {
      factor /= range.unit<T>(source_->message, range.block_at(at));
    } else if (range.borders) {
      double running = source_->mean_squares[range.block_at(at)];
      factor /= scale_of<T>(scaling_.code(scaling_.update(running, squares / kLine), T{0}));
    }
    for (std::size_t j = 0; j < kLine; ++j) keys[j] = key_of(sums[j] * factor);
  }

  // Sample a line at a hashed place in each of equal strata. The entries of a line tend to win
  // together, so the error is estimated from the differences between neighboring lines.
  Band<T> sampled_band() const {
    const auto lines =
        std::min({static_cast<std::size_t>(0.4 * std::sqrt(n_)), n_ / 128, kMaxLines});
    if (lines < 8) return band_of(0, kAll);
    const std::size_t size = lines * kLine, stratum = n_ / lines;
    const Scratch<Key> keys(size);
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
    const auto key_at = [&](double rank) -> std::uint64_t {
      return rank < 1 ? kAll : rank > size ? 0 : cut_of_keys(keys.data(), size, rank).key;
    };
    const double rank = static_cast<double>(size) * k_ / n_;
    const std::uint64_t guess = key_at(rank);
    double variance = 1, last = rank / lines;
    for (const Key* line = keys; line < keys + size; line += kLine) {
      const double won = std::count_if(line, line + kLine, [=](Key key) { return key > guess; });
      variance += (won - last) * (won - last) / 2, last = won;
    }
    const double slack = (misses_ > 0 ? 12 : 3) * (std::sqrt(variance) + 1);
    return band_of(key_at(rank + slack), key_at(rank - slack));
  }

  // Mark the winners of the list, where ties go to the lowest position.
  void finish(Cut<Key> cut) {
    for (std::size_t c = 0; c < chunk_count_; ++c) {
      Chunk& chunk = chunks_[c];
      std::uint64_t* const words = bitmap + c * kChunk / 64;
      std::size_t winners = chunk.winners;
      for (std::size_t i = chunk.offset, end = i + chunk.listed; i < end; ++i) {
        const bool is_tied = (keys_[i] == cut.key) & (cut.ties > 0);
        const std::uint64_t wins = (keys_[i] > cut.key) | is_tied;
        words[places_[i] / 64] |= wins << places_[i] % 64;
        cut.ties -= is_tied, winners += wins;
      }
      chunk.before = count, count += winners, nonfinite += chunk.nonfinite;
      peak = std::max(peak, from_key<T>(chunk.peak));
    }
    if (nonfinite >= k_) peak = 0;
    threshold = finite_or_zero(from_key<T>(cut.key));
    is_done_ = true;
    // The margin covers thrice the recent moves of the cut.
    Hint& hint = *source_->hint;
    const std::uint64_t move = cut.key > hint.cut ? cut.key - hint.cut : hint.cut - cut.key;
    const std::uint64_t margin = std::max<std::uint64_t>(
        {kOctave / 512, 3 * std::min<std::uint64_t>(move, kOctave / 8), hint.margin / 8 * 7});
    hint = {n_, k_, 0, cut.key, margin};
  }

  const TopKSource<T>* source_;
  std::size_t n_, k_, chunk_count_, misses_ = 0;
  bool is_done_;
  Scaling scaling_;
  Band<T> band_;
  Chunk* chunks_;
  std::uint16_t* places_;
  Key* keys_;
  alignas(64) std::atomic<std::size_t> listed_{0};
};

}  // namespace
}  // namespace paropt
