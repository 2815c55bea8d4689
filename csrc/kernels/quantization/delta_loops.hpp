// The work of delta.cpp on one row; see foreach_isa.hpp. It needs delta_vectors.hpp.
//
// The rules are those of delta_format.hpp. Sums are of whole numbers below 2^24, so every width
// of vector gives the same bits.

namespace delta_rows {

using delta::Codes;
using delta::Format;
using delta::Half;
using delta::Head;
using delta::kBlock;
using delta::kBlocks;
using delta::peak_of;

constexpr std::size_t kBlockVectors = kBlock / kFloats;
// The vectors of a record's words. Word j has the levels of the entries j, j + 32, and so on, so
// each block has one half of every word.
constexpr std::size_t kWordVectors = Codes::kWords / kFloats;
constexpr unsigned kBlockBits = 32 / kBlocks;

// What a block adds to when it restarts, and its error when that is stale.
alignas(64) constexpr unsigned char kZeros[kBlock * sizeof(double)] = {};

// The sizes of a row, with the largest one between 1 and 2.
struct RowSizes {
  Sizes sizes;
  Floats relative[kRowVectors];
  float unit;  // the power of two that makes them absolute

  PAROPT_TARGET __attribute__((noinline)) explicit RowSizes(const std::uint16_t* square)
      : sizes(square) {
    const std::uint16_t exponent = sizes.largest_root & 0x7f80;
    // The roots of Sizes, less the excess of that exponent over the one of 1.
    const Pair bias = Pair{} + static_cast<std::uint16_t>(3 * few_bits::kOne - 2 * exponent - 1);
    unit = few_bits::widen(exponent);
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kRowVectors; i += 2) {
      fetch_later(square, i);
      const Pair squares = load_pair(square + i * kFloats);
      widen_pair(mean_up(squares > sizes.floor ? squares : sizes.floor, bias), relative + i);
    }
  }
};

// ---- from a record to its reference vector

// Whether the steps of a block with this scale are normal numbers, and so exact.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool is_moderate(T scale) {
  return scale > Format<T>::kSmallestPeak * 0x1p20f && scale < Format<T>::kLargestPeak;
}

// The codes of the levels in the low bits, times a factor.
PAROPT_TARGET PAROPT_ALWAYS_INLINE Floats codes_of(Words levels, float factor = 1) {
#if PAROPT_LEVEL == 2
  const Floats table = Floats{-8, -7, -6, -5, -4, -3, -2, -1, 0, 1, 2, 3, 4, 5, 6, 7} * factor;
  return _mm512_maskz_permutexvar_ps(0xffff, reinterpret_cast<__m512i>(levels), table);
#else
  const auto biased = reinterpret_cast<Floats>((levels & 15) | bits_of(kRounder));
  return (biased - (kRounder + Codes::kZero)) * factor;
#endif
}

// As Head::floor_of.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vec<T> floors_of(Vec<T> sum, Vec<T> step, bool restarts) {
  if (restarts) return step * T{delta::floor_at(delta::kFloors - 1)};
  Vec<T> share = Vec<T>{} + delta::floor_at(0);
#pragma GCC unroll 8
  for (int depth = 1; depth < delta::kFloors; ++depth) {
    share = sum < static_cast<T>(-depth) * step ? T{delta::floor_at(depth)} : share;
  }
  return step * share;
}

// Write or add the block of a reference vector after its change. `levels` has them in the low bits.
// A block is *simple* if it has a moderate scale, no spare code, and no floors.
template <bool kAdds, bool kIsSimple, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void move_entries(const Words* levels, Head<T> head,
                                                     const Floats* size, const T* copy, T* out,
                                                     bool has_floors = false) {
  const T* const base = head.restarts ? reinterpret_cast<const T*>(kZeros) : copy;
#pragma GCC unroll 32
  for (std::size_t i = 0; i < kBlockVectors; ++i) {
    const Words level = levels[i % kWordVectors] >> i / kWordVectors * Codes::kWidth;
    Vec<T> codes[kParts<T>];
    Vec<T> steps[kParts<T>];
    Vec<T> sizes[kParts<T>];
    const Floats code = codes_of(level);
    to_parts(size[i], sizes);
    to_parts(code, codes);
    to_parts(code * size[i], steps);
    for (std::size_t j = 0; j < kParts<T>; ++j) {
      const std::size_t at = i * kFloats + j * kLanes<T>;
      Vec<T> moved = vector_at<Vec<T>>(base + at);
      if constexpr (!kIsSimple) {
        moved += steps[j] * head.scale;
        if (has_floors) {
          moved = moved <= 0 ? floors_of<T>(moved, sizes[j] * head.scale, head.restarts) : moved;
        }
        moved = codes[j] != delta::kSpareLevel - Codes::kZero ? moved : 0;
      } else if constexpr (std::is_same_v<T, float>) {
        moved = multiply_add(codes_of(level, head.scale), size[i], moved);
      } else {
        moved = multiply_add(steps[j], head.scale - Vec<T>{}, moved);
      }
      put(out + at, kAdds ? vector_at<Vec<T>>(out + at) + moved : moved);
    }
    fetch_later(copy, i);
  }
}

// Whether the block in the low bits has floors; see Head::rules_out_floors.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool block_has_floors(Head<T> head, const Words* levels) {
  Words found{};
  for (std::size_t i = 0; i < kWordVectors; ++i) {
    const Words x = levels[i];
    const Words negative = ((x & 0x7777) + 0x7777) & ~x;
    // Only a level that has become 0 borrows from the next one.
    const Words outermost = (((x ^ 0x1111) - 0x1111) & ~x) | ((~x - 0x1111) & x);
    found |= head.restarts ? negative : outermost;
  }
  return !is_any(found & 0x8888) && head.scale != 0;
}

// Write or add a row of a reference vector after its change by a record. A block that is not finite
// stays if `out` is the reference vector, and else becomes NaN. One that rests stays too, and else
// becomes zero.
template <bool kAdds, class T>
PAROPT_TARGET __attribute__((noinline)) void move_row(const std::uint8_t* record,
                                                      const RowSizes& sizes, const T* copy,
                                                      T* out) {
  Words levels[kWordVectors];
  std::memcpy(levels, record + Format<T>::kCodesAt, sizeof levels);
  for (std::size_t line = 0; line < Format<T>::kBytes; line += 64)
    fetch_later_row(record + line, 0);
  Words spare{};  // only a level of 0 borrows from the next one
  for (const Words& words : levels) spare |= (words - 0x11111111) & ~words & 0x88888888;
  const bool has_spare = is_any(spare);
  for (std::size_t block = 0; block < kBlocks; ++block) {
    const auto head = Head<T>::of(load<Half<T>>(record + block * sizeof(Half<T>)));
    const Floats* const size = sizes.relative + block * kBlockVectors;
    const std::size_t first = block * kBlock;
    const bool has_floors = block_has_floors(head, levels);
    if (!head.is_finite()) {
      if (out != copy) std::fill_n(out + first, kBlock, delta::quiet_nan<T>());
    } else if (!has_spare && !has_floors && is_moderate(head.scale)) {
      move_entries<kAdds, true>(levels, head, size, copy + first, out + first);
    } else if (out != copy || !head.rests()) {
      move_entries<kAdds, false>(levels, head, size, copy + first, out + first, has_floors);
    }
    for (Words& words : levels) words >>= kBlockBits;
  }
}

// Change a row of several reference vectors by the records of one step.
template <class T>
PAROPT_TARGET void apply(delta::Late<T> late, std::size_t row) {
  if (late.count == 0) return;
  const RowSizes sizes(late.square + row * kRow);
  for (std::size_t i = 0; i < late.count; ++i) {
    T* const copy = late.changes[i].copy + row * kRow;
    move_row<false>(late.changes[i].message + row * Format<T>::kBytes, sizes, copy, copy);
  }
}

// The sum of the senders' changed reference vectors of a row.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void add_references(const delta::Senders<T>& senders,
                                                       std::size_t row, const RowSizes& sizes,
                                                       T* total) {
  move_row<false>(senders.record(0, row), sizes, senders.copy(0) + row * kRow, total);
  for (std::size_t sender = 1; sender < senders.count; ++sender) {
    move_row<true>(senders.record(sender, row), sizes, senders.copy(sender) + row * kRow, total);
  }
}

// Write their mean, with one kind of NaN.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void divide(const T* total, std::size_t count, T* mean) {
  const T share = 1 / static_cast<T>(count);
  const Vec<T> nan = Vec<T>{} + delta::quiet_nan<T>();
#pragma GCC unroll 8
  for (std::size_t i = 0; i < kRow; i += kLanes<T>) {
    const Vec<T> entries = vector_at<Vec<T>>(total + i) * share;
    put(mean + i, entries == entries ? entries : nan);
  }
}

// ---- from a source to its record

// The entries for which delta::is_off holds, and 0 for the others.
template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V given_if_off(V given, V moved, V step) {
  const V lower = given < moved ? given : moved;
  const V higher = given > moved ? given : moved;
  const V small = given < 2 * moved ? given : 2 * moved;
  const V bound = 2 * small <= step ? 2 * lower : higher;
  return higher > bound ? given : 0;
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vec<T> clipped(Vec<T> x, T limit) {
  x = x < -limit ? -limit : x;
  return x > limit ? limit : x;
}

// The codes of delta::floor_level.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Vec<T> floor_codes(Vec<T> given, Vec<T> copy, Vec<T> step) {
  Vec<T> codes = -1 - truncated(clipped<T>(copy / step, Codes::kZero));
#pragma GCC unroll 8
  for (int depth = 0; depth < delta::kFloors - 1; ++depth) {
    codes = 2 * given < step * T{delta::floor_at(depth)} ? codes - 1 : codes;
  }
  return clipped<T>(codes, delta::kMaxCodeWithFloors);
}

// One block on its way to a record. Each method is a pass over it.
template <class T>
class Block {
 public:
  // Compute delta::Entry, and choose between the entries and their deltas.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void subtract(const T* given, const T* copy,
                                                   const Half<T>* error, bool keeps_errors) {
    keeps_errors_ = keeps_errors;
    given_ = given;
    copy_ = copy;
    error_ = error;
    if (try_ordinary()) return;
    if (keeps_errors) restore_rounded_zeros();
    subtract_any();
  }

  // Divide what is sent by the sizes.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void scale(const Floats* size) {
    if (peaks_.overflows()) return;
    peak_ = head_.restarts ? peaks_.whole : peaks_.change;
    if (peak_ < Format<T>::kSmallestPeak) return;
    const Vec<T>* const values = head_.restarts ? whole_ : change_;
    const Half<T>* const error = error_;
    const T inverse = 1 / peak_;
    Floats top{};
#pragma GCC unroll 32
    for (std::size_t i = 0; i < kBlockVectors; ++i) {
      fetch_later(error, i);
      Vec<T> parts[kParts<T>];
      for (std::size_t j = 0; j < kParts<T>; ++j) parts[j] = values[i * kParts<T> + j] * inverse;
      top = bound_with<true>(top, codes_[i] = of_parts(parts) / size[i]);
    }
    top_ = peak_of<float>(largest_of(reinterpret_cast<Keys>(top)));
  }

  // Small entries are lifted only in a block that restarts, and has a negative entry.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void quantize(const Half<T>* new_error) {
    if (peaks_.overflows()) return;
    if (peak_ < Format<T>::kSmallestPeak) {
      std::fill_n(codes_, kBlockVectors, Floats{});
      head_.scale = 0;
    } else {
      const bool lifts = head_.restarts && has_negatives_;
      lifts ? round<true>(new_error) : round<false>(new_error);
    }
  }

  // Write the errors, and the levels in the low bits. Returns the head.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE Half<T> finish(const Floats* size, Half<T>* new_error,
                                                    Words* levels) {
    if (peaks_.overflows()) {
      std::fill_n(levels, kWordVectors, Words{} + 0x1111 * Codes::kZero);
      std::copy_n(error_, kBlock, new_error);
      return Format<T>::kNan;
    }
    if (!has_negatives_ && is_any_off(size)) {
      mark_floors(size, new_error);
      if (!head_.restarts) take_floors(size);
    }
    if (has_zeros_ || !is_moderate(head_.scale)) {
      settle<false>(size, new_error, levels);
    } else {
      settle<true>(size, new_error, levels);
    }
    if (is_spike_) std::fill_n(new_error, kBlock, 0);
    if (head_.rests()) std::copy_n(error_, kBlock, new_error);
    return head_.bits();
  }

 private:
  static constexpr std::size_t kVectors = kBlock / kLanes<T>;

  // Between these peaks, the squares of a block's entries add up without overflow or much loss.
  static constexpr T kMaxOrdinary = static_cast<T>(sizeof(T) == 4 ? 0x1p50 : 0x1p500);
  static constexpr T kMinOrdinary = 1 / kMaxOrdinary;
  using Errors = std::conditional_t<sizeof(T) == 4, Pair, Words>;

  PAROPT_TARGET static PAROPT_ALWAYS_INLINE Errors larger_errors(Errors keys, Words errors) {
    const Errors next = reinterpret_cast<Errors>(errors) & (Format<T>::kRestarts - 1);
    return next > keys ? next : keys;
  }

  // An *ordinary* block has no zero, no extreme number, and an error that is far from stale. Its
  // rules then follow from a single pass, nearly always. Returns whether the block is one.
  PAROPT_TARGET PAROPT_ALWAYS_INLINE bool try_ordinary() {
    const T* const given = given_;
    const T* const copy = copy_;
    const Half<T>* const error = error_;
    Errors error_keys{};
    Words signs{};
    Vec<T> least = Vec<T>{} + 1;
    Vec<T> whole_peak{};
    Vec<T> change_peak{};
    Vec<T> whole_energy{};
    Vec<T> change_energy{};
#pragma GCC unroll 16
    for (std::size_t i = 0; i < kVectors; i += 2) {
      const auto halves = vector_at<Words>(error + i * kLanes<T>);
      error_keys = larger_errors(error_keys, halves);
      Vec<T> errors[2];
      widen_halves(halves, errors);
      for (std::size_t j = 0; j < 2; ++j) {
        if ((i + j) % kParts<T> == 0) fetch_later(given, (i + j) / kParts<T>);
        const auto entries = vector_at<Vec<T>>(given + (i + j) * kLanes<T>);
        const Vec<T> whole = whole_[i + j] = entries + errors[j];
        const Vec<T> change = change_[i + j] =
            whole - vector_at<Vec<T>>(copy + (i + j) * kLanes<T>);
        signs |= reinterpret_cast<Words>(entries);
        least = bound_with<false>(least, entries);
        whole_peak = bound_with<true>(whole_peak, whole);
        change_peak = bound_with<true>(change_peak, change);
        whole_energy = multiply_add(whole, whole, whole_energy);
        change_energy = multiply_add(change, change, change_energy);
      }
    }
    peaks_ = {peak_of<T>(largest_of(peak_keys(whole_peak))),
              peak_of<T>(largest_of(peak_keys(change_peak)))};
    // With less than this, the largest entry has over 0.7 and under 1.3 times the peak.
    const Half<T> small_error = delta::narrow(peaks_.whole / 4);
    const auto is_extreme = ~(whole_energy + change_energy < kMaxOrdinary * kMaxOrdinary);
    const Words faults = reinterpret_cast<Words>(is_extreme | (least == 0)) |
                         reinterpret_cast<Words>(error_keys > small_error);
    if (is_any(faults) || peaks_.whole < kMinOrdinary) return false;
    has_zeros_ = false;
    has_negatives_ = is_any(signs & reinterpret_cast<Words>(-Vec<T>{}));
    // The reference vector has at least the difference of the peaks.
    is_spike_ = peaks_.change > 0.8f * peaks_.whole && is_spike();
    // The grid of the rule takes less than a tenth from the larger energy.
    const Vec<T> saved = whole_energy * 0.85f - change_energy;
    const Vec<T> lost = change_energy * 0.85f - whole_energy;
    head_.restarts = fold<T, false>(&saved) <= 0 && (fold<T, false>(&lost) > 0 || restarts());
    return true;
  }

  // Let the error take the place of an entry that the last step has rounded to zero.
  PAROPT_TARGET __attribute__((noinline)) void restore_rounded_zeros() {
    int entries = 0;
    for (std::size_t i = 0; i < kBlock; ++i) {
      const bool was_rounded = (given_[i] == 0) & (copy_[i] == 0);
      entries += given_[i] != 0;
      restored_[i] = was_rounded ? delta::widen<T>(error_[i]) : given_[i];
      other_errors_[i] = was_rounded ? 0 : error_[i];
    }
    if (entries == 0) return;  // the block rests
    given_ = restored_;
    error_ = other_errors_;
  }

  PAROPT_TARGET __attribute__((noinline)) void subtract_any() {
    Errors error_keys{};
    for (std::size_t i = 0; i < kBlock; i += 2 * kLanes<T>) {
      error_keys = larger_errors(error_keys, vector_at<Words>(error_ + i));
    }
    const T largest_error = delta::widen<T>(fold<Half<T>, true>(&error_keys));
    const bool is_stale =
        !keeps_errors_ && delta::is_stale<T>(delta::peak_key(largest_error), key_of_peak(given_));
    const Half<T>* const error = is_stale ? reinterpret_cast<const Half<T>*>(kZeros) : error_;
    const T* const given = given_;
    const T* const copy = copy_;
    Vec<T> least{};
    Keys whole_keys{};
    Keys change_keys{};
    for (std::size_t i = 0; i < kVectors; i += 2) {
      Vec<T> errors[2];
      widen_halves(vector_at<Words>(error + i * kLanes<T>), errors);
      for (std::size_t j = 0; j < 2; ++j) {
        const auto entries = vector_at<Vec<T>>(given + (i + j) * kLanes<T>);
        const Vec<T> whole = entries != 0 ? entries + errors[j] : 0;
        const Vec<T> change =
            entries != 0 ? whole - vector_at<Vec<T>>(copy + (i + j) * kLanes<T>) : 0;
        least = entries < least ? entries : least;
        whole_keys = larger(whole_keys, peak_keys(whole_[i + j] = whole));
        change_keys = larger(change_keys, peak_keys(change_[i + j] = change));
      }
    }
    peaks_ = {peak_of<T>(largest_of(whole_keys)), peak_of<T>(largest_of(change_keys))};
    has_zeros_ = true;
    has_negatives_ = is_any(reinterpret_cast<Words>(least < 0));
    is_spike_ = is_spike();
    head_.restarts = peaks_.overflows() || restarts();
  }

  PAROPT_TARGET static PAROPT_ALWAYS_INLINE std::int32_t key_of_peak(const T* block) {
    Keys keys{};
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kBlock; i += kLanes<T>) {
      keys = larger(keys, peak_keys(vector_at<Vec<T>>(block + i)));
    }
    return largest_of(keys);
  }

  PAROPT_TARGET __attribute__((noinline)) bool is_spike() const {
    return !keeps_errors_ && delta::is_spike<T>(key_of_peak(copy_), key_of_peak(given_));
  }

  PAROPT_TARGET __attribute__((noinline)) bool restarts() const {
    if (!peaks_.compete()) return true;
    const T to_grid = peaks_.to_grid();
    Vec<T> of_whole{};
    Vec<T> of_change{};
#pragma GCC unroll 8
    for (std::size_t i = 0; i < kVectors; ++i) {
      const Vec<T> whole = truncated(whole_[i] * to_grid);
      const Vec<T> change = truncated(change_[i] * to_grid);
      of_whole = multiply_add(whole, whole, of_whole);
      of_change = multiply_add(change, change, of_change);
    }
    const Vec<T> excess = of_whole - of_change;
    return fold<T, false>(&excess) <= 0;
  }

  template <bool kLifts>
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void round(const Half<T>* new_error,
                                                float reach = Codes::kReach) {
    const float to_grid = few_bits::kGrid / top_;
    const float to_code = reach / top_;
    Floats energy{};
    Floats dot{};
#pragma GCC unroll 32
    for (std::size_t i = 0; i < kBlockVectors; ++i) {
      fetch_later(new_error, i);
      const Floats grid = codes_[i] * to_grid + kRounder - kRounder;
      const Floats exact = codes_[i] * to_code;
      codes_[i] = (kLifts ? lifted(exact) : exact) + kRounder - kRounder;
      energy = multiply_add(grid, grid, energy);
      dot = multiply_add(grid, codes_[i], dot);
    }
    const T scale = sum_of(energy) / sum_of(dot) / to_grid * peak_;
    head_.scale = delta::widen<T>(delta::narrow(scale));
  }

  PAROPT_TARGET __attribute__((noinline)) bool is_any_off(const Floats* size) const {
    const T* const base = head_.restarts ? reinterpret_cast<const T*>(kZeros) : copy_;
    Vec<T> largest{};
    for (std::size_t i = 0; i < kBlockVectors; ++i) {
      Vec<T> codes[kParts<T>];
      Vec<T> sizes[kParts<T>];
      to_parts(codes_[i], codes);
      to_parts(size[i], sizes);
      for (std::size_t j = 0; j < kParts<T>; ++j) {
        const std::size_t at = i * kFloats + j * kLanes<T>;
        const Vec<T> step = sizes[j] * head_.scale;
        const Vec<T> moved = vector_at<Vec<T>>(base + at) + codes[j] * step;
        largest =
            bound_with<true>(largest, given_if_off(vector_at<Vec<T>>(given_ + at), moved, step));
      }
    }
    return is_any(reinterpret_cast<Words>(largest));
  }

  // Replace the codes and the scale by such that do not rule out floors.
  PAROPT_TARGET __attribute__((noinline)) void mark_floors(const Floats* size,
                                                           const Half<T>* new_error) {
    if (head_.scale == 0) {
      head_.scale = Format<T>::kSmallestPeak;
    } else if (head_.restarts) {
      for (Floats& codes : codes_) codes = codes > 0 ? codes : 0;
    } else {
      scale(size);
      round<false>(new_error, delta::kReachWithFloors);
    }
  }

  // Give the entries that are off a floor, and no error, which could be as large as themselves.
  PAROPT_TARGET __attribute__((noinline)) void take_floors(const Floats* size) {
    for (std::size_t i = 0; i < kBlockVectors; ++i) {
      Vec<T> codes[kParts<T>];
      Vec<T> sizes[kParts<T>];
      to_parts(codes_[i], codes);
      to_parts(size[i], sizes);
      for (std::size_t j = 0; j < kParts<T>; ++j) {
        const std::size_t k = i * kParts<T> + j;
        const auto given = vector_at<Vec<T>>(given_ + k * kLanes<T>);
        const auto copy = vector_at<Vec<T>>(copy_ + k * kLanes<T>);
        const Vec<T> step = sizes[j] * head_.scale;
        const Vec<T> off = given_if_off(given, copy + codes[j] * step, step);
        codes[j] = off > 0 ? floor_codes<T>(given, copy, step) : codes[j];
        whole_[k] = off > 0 ? copy + codes[j] * step : whole_[k];
      }
      codes_[i] = of_parts(codes);
    }
  }

  // Unless the block is simple, its zeros get the spare code, and no error.
  template <bool kIsSimple>
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void settle(const Floats* size, Half<T>* __restrict new_error,
                                                 Words* __restrict levels) const {
    const T* const base = head_.restarts ? reinterpret_cast<const T*>(kZeros) : copy_;
    const T* const given = given_;
    const Vec<T> scale = head_.scale - Vec<T>{};
    Words words[kWordVectors] = {};
    Vec<T> errors[2];
#pragma GCC unroll 32
    for (std::size_t i = 0; i < kBlockVectors; ++i) {
      Vec<T> steps[kParts<T>];
      [[maybe_unused]] VecBits<T> stays[kParts<T>];
      to_parts(codes_[i] * size[i], steps);
      for (std::size_t j = 0; j < kParts<T>; ++j) {
        const std::size_t k = i * kParts<T> + j;
        const auto old = vector_at<Vec<T>>(base + k * kLanes<T>);
        const Vec<T> moved =
            kIsSimple ? multiply_add(steps[j], scale, old) : old + steps[j] * scale;
        errors[k % 2] = whole_[k] - moved;
        if constexpr (!kIsSimple) {
          const auto is_given = vector_at<Vec<T>>(given + k * kLanes<T>) != 0;
          stays[j] = reinterpret_cast<VecBits<T>>(is_given);
          errors[k % 2] =
              reinterpret_cast<Vec<T>>(reinterpret_cast<VecBits<T>>(errors[k % 2]) & stays[j]);
        }
        if (k % 2 == 1) put(new_error + (k - 1) * kLanes<T>, narrow_halves(errors));
      }
      // The bits of kRounder stay above those of the block, which the caller takes.
      auto level = reinterpret_cast<Words>(codes_[i] + (kRounder + Codes::kZero));
      if constexpr (!kIsSimple) level &= joined_masks(stays);
      words[i % kWordVectors] |= level << i / kWordVectors * Codes::kWidth;
    }
    std::copy_n(words, kWordVectors, levels);
  }

  Vec<T> whole_[kVectors];
  Vec<T> change_[kVectors];
  Floats codes_[kBlockVectors];  // before `quantize`, the values in units of the sizes
  T restored_[kBlock];
  Half<T> other_errors_[kBlock];
  const T* given_;
  const T* copy_;
  const Half<T>* error_;
  delta::Peaks<T> peaks_;
  Head<T> head_;
  T peak_;          // of what is sent
  float top_;       // of that in units of the sizes
  bool has_zeros_;  // or may have
  bool keeps_errors_;
  bool is_spike_;
  bool has_negatives_;
};

// Each pass takes both blocks, so that the folds and divisions of one overlap the other.
template <class T>
PAROPT_TARGET __attribute__((noinline)) void encode_sized(const T* given, const RowSizes& sizes,
                                                          const delta::Encoder<T>& to,
                                                          std::size_t row) {
  Block<T> blocks[kBlocks];
  const std::size_t at = row * kRow;
#pragma GCC unroll 1
  for (std::size_t b = 0; b < kBlocks; ++b) {
    blocks[b].subtract(given + b * kBlock, to.copy + at + b * kBlock, to.error + at + b * kBlock,
                       to.keeps_errors);
  }
#pragma GCC unroll 1
  for (std::size_t b = 0; b < kBlocks; ++b) blocks[b].scale(sizes.relative + b * kBlockVectors);
#pragma GCC unroll 1
  for (std::size_t b = 0; b < kBlocks; ++b) blocks[b].quantize(to.new_error + at + b * kBlock);
  std::uint8_t* const record = to.out + row * Format<T>::kBytes;
  Words levels[kBlocks][kWordVectors];
#pragma GCC unroll 1
  for (std::size_t b = 0; b < kBlocks; ++b) {
    const Floats* const size = sizes.relative + b * kBlockVectors;
    const Half<T> head = blocks[b].finish(size, to.new_error + at + b * kBlock, levels[b]);
    store(record + b * sizeof head, head);
  }
  for (std::size_t i = 0; i < kWordVectors; ++i) {
    put(record + Format<T>::kCodesAt + i * sizeof(Words),
        (levels[0][i] & 0xffff) | levels[1][i] << kBlockBits);
  }
}

// ---- the passes

template <class T>
PAROPT_TARGET void encode(const T* given, const delta::Encoder<T>& encoder, std::size_t row) {
  encode_sized(given, RowSizes(encoder.square + row * kRow), encoder, row);
}

template <class T>
PAROPT_TARGET void combine(const delta::Senders<T>& senders, const delta::Encoder<T>& encoder,
                           std::size_t row) {
  const RowSizes sizes(encoder.square + row * kRow);
  alignas(64) T mean[kRow];
  add_references(senders, row, sizes, mean);
  divide(mean, senders.count, mean);
  encode_sized(mean, sizes, encoder, row);
}

// Write the mean and the next squares in one pass, as if the row had no NaN and needed no damping;
// see continue_row. Returns whether that is so.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool try_tame_row(const T* total, std::size_t count,
                                                     const RowSizes& sizes,
                                                     const delta::Squares& squares, std::size_t row,
                                                     T* __restrict mean) {
  const std::uint16_t* const before = squares.before + row * kRow;
  std::uint16_t* const after = squares.after + row * kRow;
  const Pair least = Pair{} + few_bits::kMinSquare;
  const Pair most = Pair{} + few_bits::kMaxSquare;
  const T share = 1 / static_cast<T>(count);
  const float rate = squares.update.rate;
  const float unit = sizes.unit;
  Floats deviations{};
#pragma GCC unroll 4
  for (std::size_t i = 0; i < kRowVectors; i += 2) {
    Floats moved[2];
    widen_pair(load_pair(before + i * kFloats), moved);
    for (std::size_t k = 0; k < 2; ++k) {
      fetch_later(mean, i + k);
      Vec<T> parts[kParts<T>];
      for (std::size_t j = 0; j < kParts<T>; ++j) {
        const std::size_t at = (i + k) * kFloats + j * kLanes<T>;
        put(mean + at, parts[j] = vector_at<Vec<T>>(total + at) * share);
      }
      const Floats size = sizes.relative[i + k] * unit;
      const Keys key = magnitudes(of_parts(parts) / size);
      const Keys limit = keys_of(few_bits::kMaxDeviation);
      const Floats entry = as_floats(key < limit ? key : limit) * size;
      deviations += as_floats(key);
      moved[k] += rate * (entry * entry - moved[k]);
    }
    Pair next = narrow_pair(moved);
    next = next < least ? least : next;
    put(after + i * kFloats, next > most ? most : next);
  }
  // The rule rounds each deviation to a grid, and this sum has rounding errors.
  return sum_of(deviations) / kRow * 1.001f + 1 / few_bits::kCountGrid < squares.update.surge;
}

// The same for any row, whose squares move as in decode_row.
template <class T>
PAROPT_TARGET __attribute__((noinline)) void finish_any_row(const T* total, std::size_t count,
                                                            const RowSizes& sizes,
                                                            const delta::Squares& squares,
                                                            std::size_t row, T* mean) {
  divide(total, count, mean);
  Floats scaled[kRowVectors];
  Keys largest{};
  for (std::size_t i = 0; i < kRowVectors; ++i) {
    scaled[i] = read<Floats>(mean + i * kFloats) / (sizes.relative[i] * sizes.unit);
    largest = larger(largest, magnitudes(scaled[i]));
  }
  const bool has_nan = is_any(reinterpret_cast<Words>(largest > keys_of(INFINITY)));
  std::uint16_t* const square = squares.after + row * kRow;
  std::copy_n(squares.before + row * kRow, kRow, square);
  finish_row<void>(scaled, !has_nan, sizes.sizes, square, squares.update, nullptr);
}

template <class T>
PAROPT_TARGET void decode(const delta::Senders<T>& senders, const delta::Squares& squares,
                          std::size_t row, T* mean) {
  const RowSizes sizes(squares.before + row * kRow);
  alignas(64) T total[kRow];
  add_references(senders, row, sizes, total);
  if (sizes.sizes.known && try_tame_row(total, senders.count, sizes, squares, row, mean)) return;
  finish_any_row(total, senders.count, sizes, squares, row, mean);
}

}  // namespace delta_rows
