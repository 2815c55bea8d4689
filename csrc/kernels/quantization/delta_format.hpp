// The constants of deltas in 4 bits, and the rules for an entry and a block, for CPU and GPU.
//
// paropt_hpc/kernels/delta.py has the method, and docs/reference/message-format.md the bytes.
// T is float or double.
#pragma once

#include <type_traits>

#include "few_bits_format.hpp"

namespace paropt::delta {

using few_bits::kRow;
using Codes = few_bits::Layout<4>;

constexpr std::size_t kBlock = Codes::kBlock;
constexpr std::size_t kBlocks = Codes::kBlocks;
constexpr std::int32_t kSpareLevel = 0;  // sets an entry to zero
// In a block with floors, a sum that is not positive stands for a quarter of a step, and for a
// quarter of that with each further step below zero. A block that restarts has only the last floor.
constexpr int kFloors = 6;
PAROPT_HOST_DEVICE constexpr float floor_at(int depth) { return 1.0f / (4 << 2 * depth); }
// A change marks its floors by leaving out the codes -7 and 7, and a restart the negative ones.
constexpr float kMaxCodeWithFloors = Codes::kZero - 2;
constexpr float kReachWithFloors = Codes::kReach - 1;
constexpr float kStaleAbove = 0.625f;
constexpr float kSpikeAbove = 8;

template <class T>
using Bits = KeyOf<T>;
// The upper half of a T, which holds an error or a scale.
template <class T>
using Half = std::conditional_t<sizeof(T) == 4, std::uint16_t, std::uint32_t>;

template <class T>
struct Format {
  static constexpr unsigned kHalfBits = 4 * sizeof(T);
  static constexpr unsigned kBelowKey = 8 * sizeof(T) - 32;
  static constexpr std::size_t kCodesAt = kBlocks * sizeof(Half<T>);
  static constexpr std::size_t kBytes = kCodesAt + kRow / 2;
  static constexpr T kLargestPeak = static_cast<T>(sizeof(T) == 4 ? 0x1p120 : 0x1p1016);
  static constexpr T kSmallestPeak = 1 / kLargestPeak;
  static constexpr auto kRestarts = static_cast<Half<T>>(1u << (kHalfBits - 1));  // a scale's sign
  static constexpr auto kNan = static_cast<Half<T>>(sizeof(T) == 4 ? 0x7fc0 : 0x7ff80000);
};

// The messages of `count` senders for the same rows, one after the other, and their reference
// vectors. That of the sender at `position` is `own`, and the others follow each other. Any bytes
// decode.
template <class T>
struct Senders {
  const std::uint8_t* messages;
  std::size_t count;
  const T* others;
  const T* own;
  std::size_t position;
  std::size_t rows;

  PAROPT_HOST_DEVICE const std::uint8_t* record(std::size_t sender, std::size_t row) const {
    return messages + (sender * rows + row) * Format<T>::kBytes;
  }
  PAROPT_HOST_DEVICE const T* copy(std::size_t sender) const {
    return sender == position ? own : others + (sender - (sender > position)) * rows * kRow;
  }
};

// What an encoder reads beside its source, and what it writes.
template <class T>
struct Encoder {
  const T* copy;
  const Half<T>* error;
  const std::uint16_t* square;
  std::uint8_t* out;
  Half<T>* new_error;
  bool keeps_errors = false;  // also stale ones, and those of spikes
};

// The running square before a step, and after it.
struct Squares {
  const std::uint16_t* before;
  std::uint16_t* after;
  few_bits::Update update;
};

template <class To, class From>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE To cast_bits(From from) {
  static_assert(sizeof(To) == sizeof(From));
  To to;
  std::memcpy(&to, &from, sizeof to);
  return to;
}

// x or 0. Compilers vectorize a mask where they would keep a branch.
template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T only_if(bool keeps, T x) {
  return cast_bits<T>(cast_bits<Bits<T>>(x) & (Bits<T>{0} - keeps));
}

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T widen(Half<T> half) {
  return cast_bits<T>(Bits<T>{half} << Format<T>::kHalfBits);
}

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE Half<T> narrow(T x) {
  const Bits<T> rounded = cast_bits<Bits<T>>(x) + Format<T>::kRestarts;
  return static_cast<Half<T>>(rounded >> Format<T>::kHalfBits);
}

// The upper 32 bits of a magnitude. The largest one of a block stands for its peak.
template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::int32_t peak_key(T x) {
  return static_cast<std::int32_t>(key_of(x) >> Format<T>::kBelowKey);
}

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T peak_of(std::int32_t key) {
  return cast_bits<T>(static_cast<Bits<T>>(key) << Format<T>::kBelowKey);
}

// The power of two that brings the largest size of a row between 1 and 2, given its key.
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE float size_factor(std::int32_t largest) {
  return float_of(0x7f000000 - (largest & FloatBits<float>::kInfinity));
}

// Whether a block drops its old error, and whether it keeps no new one; from the keys of the peaks.
template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE bool is_stale(std::int32_t error, std::int32_t given) {
  return peak_of<T>(error) > peak_of<T>(given) * kStaleAbove;
}

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE bool is_spike(std::int32_t copy, std::int32_t given) {
  return copy > 0 && peak_of<T>(given) > peak_of<T>(copy) * kSpikeAbove;
}

// An entry with its error, and the change of that from the reference vector. A zero has the spare
// code instead.
template <class T>
struct Entry {
  T whole;
  T change;

  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE Entry(T given, T error, T copy)
      : whole(only_if(given != 0, given + error)), change(only_if(given != 0, whole - copy)) {}
};

// What the peaks of a block's entries and of their deltas decide.
template <class T>
struct Peaks {
  T whole;
  T change;

  PAROPT_HOST_DEVICE bool overflows() const { return !(whole < Format<T>::kLargestPeak); }
  // Whether to compare the energies. If not, the block restarts.
  PAROPT_HOST_DEVICE bool compete() const { return change < Format<T>::kLargestPeak; }
  PAROPT_HOST_DEVICE T to_grid() const {
    constexpr T kSmallest = Format<T>::kSmallestPeak;
    const T larger = whole > change ? whole : change;
    return few_bits::kGrid / (larger > kSmallest ? larger : kSmallest);
  }
};

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::int32_t energy_of(T x, T to_grid) {
  const auto steps = static_cast<std::int32_t>(x * to_grid);
  return steps * steps;
}

// Whether a reference vector misses its positive entry by a factor of two, near or below zero.
template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE bool is_off(T given, T moved, T step) {
  const bool is_small = 2 * given <= step || 4 * moved <= step;
  return given > 0 && is_small && (moved > 2 * given || given > 2 * moved);
}

// The level of the floor that is nearest to an entry, by their ratio.
template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE std::int32_t floor_level(T given, T copy, T step) {
  const auto clipped = [](T x, T limit) { return x < -limit ? -limit : x > limit ? limit : x; };
  std::int32_t code = -1 - static_cast<std::int32_t>(clipped(copy / step, Codes::kZero));
  for (int depth = 0; depth < kFloors - 1; ++depth) code -= 2 * given < step * floor_at(depth);
  return static_cast<std::int32_t>(clipped(code, kMaxCodeWithFloors)) + Codes::kZero;
}

// The head of a block: its scale, with the sign set if the block restarts from zero.
template <class T>
struct Head {
  T scale;
  bool restarts;

  PAROPT_HOST_DEVICE static Head of(Half<T> bits) {
    constexpr Half<T> kSign = Format<T>::kRestarts;
    return {widen<T>(static_cast<Half<T>>(bits & (kSign - 1))), bits >= kSign};
  }
  PAROPT_HOST_DEVICE Half<T> bits() const {
    return static_cast<Half<T>>(narrow(scale) | (restarts ? Format<T>::kRestarts : 0));
  }
  PAROPT_HOST_DEVICE bool is_finite() const { return key_of(scale) < FloatBits<T>::kInfinity; }
  // A block of zeros counts as zero, but keeps its reference vector and its error for its next
  // turn.
  PAROPT_HOST_DEVICE bool rests() const { return restarts && scale == 0; }

  PAROPT_HOST_DEVICE bool rules_out_floors(std::int32_t level) const {
    if (scale == 0) return true;
    if (restarts) return level != kSpareLevel && level < Codes::kZero;
    return level == 1 || level == 2 * Codes::kZero - 1;
  }

  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T floor_of(T sum, T step) const {
    float share = floor_at(0);
    for (int depth = 1; depth < kFloors; ++depth) {
      if (restarts || sum < -depth * step) share = floor_at(depth);
    }
    return step * share;
  }

  // Both products are exact.
  PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T moved(T copy, std::int32_t level, float size,
                                                  bool has_floors = false) const {
    const T base = only_if(!restarts, copy);
    const T sum = base + static_cast<float>(level - Codes::kZero) * size * scale;
    return only_if(level != kSpareLevel,
                   has_floors && sum <= 0 ? floor_of(sum, size * scale) : sum);
  }
};

template <class T>
PAROPT_HOST_DEVICE PAROPT_ALWAYS_INLINE T quiet_nan() {
  return widen<T>(Format<T>::kNan);
}

}  // namespace paropt::delta
