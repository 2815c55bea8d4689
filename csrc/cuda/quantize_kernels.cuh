// Quantisation. A warp holds a group of 256 values, which share a scale, in its registers, eight in
// each lane. For sign and two_bit the scale is a sum that must be added in the order of the CPU:
// half a warp holds a group, and each lane computes one of the 16 partial sums of that order.
#pragma once

#include <type_traits>

#include "cuda/quantize_values.cuh"

namespace paropt::cuda::quantize_kernels {

constexpr unsigned kFour = Vector<float>::kCount;
constexpr unsigned kRows = 16;  // of 16 values in a group

// Values to quantize, and the whole warps that do so.
struct Task {
  const float* values;
  float* residual;
  std::size_t count;
  std::uint64_t seed;
  float* scales;
  std::uint8_t* codes;
  bool aligned;  // whether values and residual are in global memory, and fit vectors
  std::size_t thread, threads;
};

struct Unusual {  // values that one thread has seen
  unsigned saturated, nonfinite;
};

__device__ inline Vector<float> load_sum(const float* values, const float* residual,
                                         std::size_t first, std::size_t count, bool aligned) {
  Vector<float> acc = load_vector(values, first, count, aligned);
  if (residual == nullptr) return acc;
  const Vector<float> addend = load_vector(residual, first, count, aligned);
#pragma unroll
  for (unsigned i = 0; i < kFour; ++i) acc.at[i] = addend.at[i] + acc.at[i];
  return acc;
}

// Write a code word at byte `at`, without what lies beyond `bytes`.
template <class Word>
__device__ void store_codes(std::uint8_t* codes, std::size_t at, std::size_t bytes, Word word) {
  if (at + sizeof(Word) <= bytes) {
    *reinterpret_cast<Word*>(codes + at) = word;
    return;
  }
  for (; at < bytes; ++at, word = static_cast<Word>(word >> 8)) {
    codes[at] = static_cast<std::uint8_t>(word);
  }
}

template <class Half>
__device__ __forceinline__ Unusual to_halves(const Task& task) {
  const auto [values, residual, count, seed, scales, codes, aligned, thread, threads] = task;
  constexpr unsigned kEach = Vector<Half>::kCount;
  auto* out = reinterpret_cast<Half*>(codes);
  const bool fits = vectors_fit(out);
  unsigned saturated = 0, nonfinite = 0;
  for (std::size_t first = thread * kEach; first < count; first += threads * kEach) {
    Vector<float> acc[2];
    Vector<Half> halves;
#pragma unroll
    for (unsigned v = 0; v < 2; ++v) {
      acc[v] = load_sum(values, residual, first + v * kFour, count, aligned);
    }
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i) {
      float& x = acc[i / kFour].at[i % kFour];
      const bool beyond = is_finite(x) && key_of(x) >= HalfRange<Half>::kBeyond;
      saturated += beyond;
      nonfinite += !is_finite(x);
      const float largest = float_of(HalfRange<Half>::kLargest | (bits_of(x) & 0x80000000));
      halves.at[i] = rounded<Half>(beyond ? largest : x);
      x = kept(x, to_float(halves.at[i]));
    }
    store_vector(out, first, count, fits, halves);
    if (residual == nullptr) continue;
#pragma unroll
    for (unsigned v = 0; v < 2; ++v) {
      store_vector(residual, first + v * kFour, count, aligned, acc[v]);
    }
  }
  return {saturated, nonfinite};
}

// The codes of four values as int8 or qsgd4; `place` is the position of the first one in its group.
template <ValueType kType>
__device__ std::uint32_t encode_four(const Vector<float>& x, float by, std::uint32_t random,
                                     unsigned place) {
  std::uint32_t word = 0;
#pragma unroll
  for (unsigned i = 0; i < kFour; ++i) {
    const int unit = nearest(x.at[i] * by);
    if (kType == ValueType::int8) {
      word |= (static_cast<std::uint32_t>(unit) & 255) << 8 * i;
    } else {
      // One random word serves two values.
      const std::uint32_t noise = mixed(random + (place + i) / 2 * kGolden) >> 16 * (i % 2);
      const std::uint32_t units = static_cast<std::uint32_t>(unit) + (noise >> 4 & 0xfff);
      word |= (units >> 12 & 15) << 4 * i;
    }
  }
  return word;
}

// The largest key of `lanes` neighbouring lanes; all of them get it.
__device__ inline std::uint32_t largest_of(std::uint32_t key, unsigned lanes) {
  for (unsigned by = lanes / 2; by > 0; by /= 2) {
    const std::uint32_t other = __shfl_xor_sync(kAllLanes, key, by);
    key = other > key ? other : key;
  }
  return key;
}

template <ValueType kType>
__device__ __forceinline__ Unusual by_largest(const Task& task) {
  const auto [values, residual, count, seed, scales, codes, aligned, thread, threads] = task;
  constexpr bool kBytes = kType == ValueType::int8;
  constexpr unsigned kBits = kBytes ? 8 : 4;
  const std::size_t groups = ceil_div(count, kGroup), bytes = ceil_div(count * kBits, 8);
  unsigned nonfinite = 0;
  for (std::size_t group = thread / kWarp; group < groups; group += threads / kWarp) {
    Vector<float> acc[2];
    std::uint32_t most = 0;
#pragma unroll
    for (unsigned v = 0; v < 2; ++v) {
      const std::size_t first = group * kGroup + (v * kWarp + lane_number()) * kFour;
      acc[v] = load_sum(values, residual, first, count, aligned);
      for (float x : acc[v].at) most = key_of(x) > most ? key_of(x) : most;
    }
    most = largest_of(most, kWarp);
    const float scale = scale_for(most, kBytes ? 127 : 7, kBytes ? 0x1p-126f : kMinQsgdScale);
    const float by = (kBytes ? 1 : kQsgdUnit) / scale;
    const std::uint32_t random = kBytes ? 0 : group_random(seed, group);
    if (lane_number() == 0) scales[group] = scale;
#pragma unroll
    for (unsigned v = 0; v < 2; ++v) {
      const unsigned place = (v * kWarp + lane_number()) * kFour;
      const std::size_t first = group * kGroup + place;
      const std::uint32_t word = scale > 0 ? encode_four<kType>(acc[v], by, random, place) : 0;
      if (kBytes) {
        store_codes(codes, first, bytes, word);
      } else {
        store_codes(codes, first / 2, bytes, static_cast<std::uint16_t>(word));
      }
#pragma unroll
      for (unsigned i = 0; i < kFour; ++i) {
        float& x = acc[v].at[i];
        nonfinite += !is_finite(x);
        const unsigned code = word >> kBits * i & ((1u << kBits) - 1);
        x = kept(x, scaled_value(kType, code, scale == scale ? scale : 0));
      }
      if (residual != nullptr) store_vector(residual, first, count, aligned, acc[v]);
    }
  }
  return {0, nonfinite};
}

// The sum of the 256 magnitudes of a group times `by`: 16 partial sums, which are then added by
// halves. All lanes of the half warp get the result.
__device__ inline float sum_magnitudes(const float* x, float by) {
  float sum = 0;
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) sum += float_of(key_of(x[row])) * by;
  for (unsigned half = kRows / 2; half > 0; half /= 2) {
    sum += __shfl_down_sync(kAllLanes, sum, half, kRows);
  }
  return __shfl_sync(kAllLanes, sum, 0, kRows);
}

// The mean magnitude of `count` values; NaN if one is not finite.
__device__ inline float mean_magnitude(const float* x, unsigned count, bool all_finite) {
  const auto divisor = static_cast<float>(count);
  const float mean = sum_magnitudes(x, 1) / divisor;
  const float small = sum_magnitudes(x, 0x1p-8f) / divisor;
  if (!all_finite) return float_of(0x7fc00000);
  if (is_finite(mean)) return mean;
  // The sum overflows, but the mean does not.
  return small < 0x1p120f ? small * 0x1p8f : float_of(0x7f7fffff);
}

// Move each of the 16 bits from i to 2i.
__device__ inline unsigned spread_bits(unsigned x) {
  x = (x | x << 8) & 0x00ff00ff;
  x = (x | x << 4) & 0x0f0f0f0f;
  x = (x | x << 2) & 0x33333333;
  return (x | x << 1) & 0x55555555;
}

// The two magnitudes of `count` values, packed into one scale. Bit i of `large` is for x[i].
__device__ inline float split_magnitudes(const float* x, unsigned count, unsigned& large) {
  std::uint32_t most = 0;
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) most = key_of(x[row]) > most ? key_of(x[row]) : most;
  const float largest = float_of(largest_of(most, kRows));
  const float by = sum_factor(largest), all = sum_magnitudes(x, by);
  const float threshold = two_bit_threshold(all / (static_cast<float>(count) * by), largest);
  float small[kRows];
  large = 0;
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
    const bool is_large = float_of(key_of(x[row])) > threshold;
    small[row] = is_large ? 0 : x[row];
    large |= unsigned{is_large} << row;
  }
  unsigned found = __popc(large);
  for (unsigned lanes = kRows / 2; lanes > 0; lanes /= 2) {
    found += __shfl_xor_sync(kAllLanes, found, lanes);
  }
  return two_magnitudes(sum_magnitudes(small, by), all, by, count, found);
}

// sign and two_bit.
template <ValueType kType>
__device__ __forceinline__ Unusual by_mean(const Task& task) {
  const auto [values, residual, count, seed, scales, codes, aligned, thread, threads] = task;
  constexpr bool kTwo = kType == ValueType::two_bit;
  using Word = std::conditional_t<kTwo, std::uint32_t, std::uint16_t>;  // the codes of a row
  const unsigned column = lane_number() % kRows, half = lane_number() / kRows;
  const std::size_t groups = ceil_div(count, kGroup), bytes = ceil_div(count * (kTwo ? 2 : 1), 8);
  unsigned nonfinite = 0;
  // A warp continues while it has at least one of its two groups.
  for (std::size_t pair = thread / kWarp; 2 * pair < groups; pair += threads / kWarp) {
    const std::size_t group = 2 * pair + half, first = group * kGroup + column;
    float x[kRows];
    unsigned bad = 0;
#pragma unroll
    for (unsigned row = 0; row < kRows; ++row) {
      const std::size_t at = first + row * kRows;
      x[row] = at < count ? values[at] : 0;
      if (residual != nullptr && at < count) x[row] = residual[at] + x[row];
      bad += !is_finite(x[row]);
    }
    nonfinite += bad;
    const auto of_half = [half](unsigned lanes) { return lanes >> (half * kRows) & 0xffff; };
    const bool all_finite = of_half(__ballot_sync(kAllLanes, bad > 0)) == 0;
    const std::size_t rest = group < groups ? count - group * kGroup : 1;
    const unsigned size = rest < kGroup ? static_cast<unsigned>(rest) : kGroup;
    unsigned large = 0;
    const float scale =
        kTwo ? split_magnitudes(x, size, large) : mean_magnitude(x, size, all_finite);
    unsigned word = 0;
#pragma unroll
    for (unsigned row = 0; row < kRows; ++row) {
      unsigned bits = of_half(__ballot_sync(kAllLanes, bits_of(x[row]) >> 31 != 0));
      if (kTwo) {
        const unsigned above = of_half(__ballot_sync(kAllLanes, (large >> row & 1) != 0));
        bits = spread_bits(above) | spread_bits(bits) << 1;
      }
      if (row == column) word = bits;
    }
    if (group >= groups) continue;
    if (column == 0) scales[group] = scale;
    store_codes(codes, (group * kRows + column) * sizeof(Word), bytes, static_cast<Word>(word));
    if (residual == nullptr) continue;
#pragma unroll
    for (unsigned row = 0; row < kRows; ++row) {
      const std::size_t at = first + row * kRows;
      const unsigned minus = bits_of(x[row]) >> 31,
                     code = kTwo ? large >> row & 1 | minus << 1 : minus;
      const float sent = scale == scale ? scaled_value(kType, code, scale) : 0;
      if (at < count) residual[at] = kept(x[row], sent);
    }
  }
  return {0, nonfinite};
}

__device__ __forceinline__ Unusual quantize_as(ValueType type, const Task& task) {
  if (type == ValueType::float16) return to_halves<Float16>(task);
  if (type == ValueType::bfloat16) return to_halves<BFloat16>(task);
  if (type == ValueType::int8) return by_largest<ValueType::int8>(task);
  if (type == ValueType::qsgd4) return by_largest<ValueType::qsgd4>(task);
  if (type == ValueType::sign) return by_mean<ValueType::sign>(task);
  return by_mean<ValueType::two_bit>(task);
}

}  // namespace paropt::cuda::quantize_kernels
