// A warp writes and reads the record of a quantized row; lane l has the entries l, l + 32 and so
// on. NVRTC compiles it too, so it has no host code.
#pragma once

#include "cuda/warp.cuh"
#include "kernels/quantization/few_bits_format.hpp"

namespace paropt::cuda::few_bits_kernels {

using few_bits::kRow;
using few_bits::Layout;
using few_bits::widen;

constexpr unsigned kEach = kRow / kWarp;  // entries of a lane

__device__ __forceinline__ std::size_t first_row() { return grid_thread() / kWarp; }
__device__ __forceinline__ std::size_t row_step() { return grid_threads() / kWarp; }

__device__ __forceinline__ std::size_t entry_of(std::size_t row, unsigned k) {
  return row * kRow + k * kWarp + lane_number();
}

// Whether that entry is below n. A comparison of 64 bits for each would take four instructions.
__device__ __forceinline__ bool is_below(std::size_t n, std::size_t row, unsigned k) {
  const std::size_t left = n > row * kRow ? n - row * kRow : 0;
  return k * kWarp + lane_number() < static_cast<unsigned>(left < kRow ? left : kRow);
}

// Begin to fetch a row into the cache, so that its loads wait less.
template <class T>
__device__ __forceinline__ void prefetch_row(const T* vector, std::size_t row) {
  prefetch(vector + row * kRow, kRow * sizeof(T));
}

// rintf for magnitudes below 2^22, except that it never returns -0. A GPU adds eight times as fast
// as it converts. The lowest bits of x + kRounder are those of the rounded integer.
constexpr float kRounder = 0x1.8p23f;
__device__ __forceinline__ float nearest(float x) { return (x + kRounder) - kRounder; }
__device__ __forceinline__ unsigned as_integer(float whole) {
  return bits_of(whole + kRounder) - bits_of(kRounder);
}

// The sum over a warp of whole numbers from 0 to 2^19, which is exact in any order.
__device__ __forceinline__ float whole_sum(float x) {
  return static_cast<float>(warp_sum(as_integer(x)));
}

// The running squares of a lane's entries, and about their roots.
struct Sizes {
  unsigned square[kEach];
  float of[kEach];
  bool known;

  __device__ __forceinline__ Sizes(const std::uint16_t* squares, std::size_t row) {
    unsigned largest = 0;
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      square[k] = squares[entry_of(row, k)];
      largest = square[k] > largest ? square[k] : largest;
    }
    largest = warp_max(largest);
    const unsigned floor = few_bits::floor_of(largest);
    known = largest > 0;
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      const unsigned counted = square[k] > floor ? square[k] : floor;
      of[k] = widen((counted + few_bits::kOne) >> 1);
    }
  }
};

// The sum of a row's deviations, on their grid; NaN counts as 0.
__device__ __forceinline__ float total_deviation(const float* x) {
  float total = 0;
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    const float counted = x[k] == x[k] ? fminf(fabsf(x[k]), few_bits::kMaxCounted) : 0.0f;
    total += nearest(counted * few_bits::kCountGrid);
  }
  return whole_sum(total);
}

// Write the squares of a row after the mean x, which is in units of the sizes.
__device__ __forceinline__ void move_squares(const float* x, const Sizes& sizes,
                                             few_bits::Update update, std::size_t row,
                                             std::uint16_t* square) {
  const few_bits::Damping damping(total_deviation(x), update.surge);
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    const float mean = x[k] * sizes.of[k], old = widen(sizes.square[k]);
    const float deviation = fabsf(x[k]) * damping.factor + damping.common;
    const float entry = fminf(deviation, few_bits::kMaxDeviation) * sizes.of[k];
    const float moved = mean == mean ? old + update.rate * (entry * entry - old) : old;
    if (sizes.known) square[entry_of(row, k)] = few_bits::bounded_square(moved);
  }
  if (sizes.known) return;
  unsigned largest = 0;
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    const unsigned key = key_of(x[k] * sizes.of[k]);
    largest = key > largest ? key : largest;
  }
  const std::uint16_t first = few_bits::first_square(warp_max(largest));
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) square[entry_of(row, k)] = first;
}

// Access to the words of a record. One that follows block records may begin at any byte.
struct Aligned {
  template <class Word>
  __device__ __forceinline__ static Word get(const std::uint8_t* bytes, unsigned i) {
    return reinterpret_cast<const Word*>(bytes)[i];
  }
  template <class Word>
  __device__ __forceinline__ static void set(std::uint8_t* bytes, unsigned i, Word word) {
    reinterpret_cast<Word*>(bytes)[i] = word;
  }
};

struct Bytewise {
  template <class Word>
  __device__ __forceinline__ static Word get(const std::uint8_t* bytes, unsigned i) {
    return load<Word>(bytes + i * sizeof(Word));
  }
  template <class Word>
  __device__ __forceinline__ static void set(std::uint8_t* bytes, unsigned i, Word word) {
    store(bytes + i * sizeof(Word), word);
  }
};

// Word j of a plane of kWords has the entries j, j + kWords and so on, in kWidth bits each.
template <class Word, unsigned kWidth, class Access>
struct Plane {
  static constexpr unsigned kWords = kRow * kWidth / (8 * sizeof(Word));
  static constexpr unsigned kPerLane = kWords > kWarp ? kWords / kWarp : 1,
                            kMask = (1u << kWidth) - 1;

  __device__ __forceinline__ static unsigned shift(unsigned k) {
    return (k * kWarp + lane_number()) / kWords * kWidth;
  }

  __device__ __forceinline__ static void write(const unsigned* levels, unsigned low,
                                               std::uint8_t* bytes) {
    unsigned words[kPerLane] = {};
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k)
      words[k % kPerLane] |= (levels[k] >> low & kMask) << shift(k);
    if (kWords < kWarp) words[0] |= __shfl_xor_sync(kAllLanes, words[0], kWords % kWarp);
#pragma unroll
    for (unsigned k = 0; k < kPerLane; ++k) {
      const unsigned at = k * kWarp + lane_number();
      if (at < kWords) Access::set(bytes, at, static_cast<Word>(words[k]));
    }
  }

  __device__ __forceinline__ static unsigned read(const std::uint8_t* bytes, unsigned k) {
    return Access::template get<Word>(bytes, (k * kWarp + lane_number()) % kWords) >> shift(k) &
           kMask;
  }
};

// Raise a number below 1 to 1, with the probability of its magnitude.
__device__ __forceinline__ float lifted(float x) {
  const float draw =
      static_cast<float>(key_of(x) * few_bits::kDrawFactor >> 8) * few_bits::kDrawUnit;
  return draw < fabsf(x) ? copysignf(fmaxf(fabsf(x), 1.0f), x) : x;
}

// Write the codes of a lane's entries of a block, and return its scale.
template <int kBits, unsigned kCount>
__device__ __forceinline__ std::uint16_t code_block(const float* x, few_bits::Peak peak, bool lifts,
                                                    float* codes) {
  float grid[kCount], energy = 0, dot = 0;
#pragma unroll
  for (unsigned k = 0; k < kCount; ++k) {
    grid[k] = nearest((peak.usable ? x[k] : 0.0f) * peak.to_grid());
    energy += grid[k] * grid[k];
  }
  energy = whole_sum(energy);
#pragma unroll
  for (unsigned k = 0; k < kCount; ++k) {
    const float entry = peak.usable ? x[k] : 0.0f;
    const float exact = entry * (Layout<kBits>::kReach / peak.value);
    codes[k] = kBits == 2
                   ? copysignf(grid[k] * grid[k] * 64 > energy ? few_bits::kLargeCode : 1.0f, entry)
                   : nearest(lifts ? lifted(exact) : exact);
    dot += grid[k] * codes[k];
  }
  return peak.scale(energy, whole_sum(dot));
}

// Write the record of x, and call sent(k, code, scale) for each of a lane's entries.
template <int kBits, class Access, class Sent>
__device__ __forceinline__ void write_row(const float* x, bool lifts, std::uint8_t* record,
                                          Sent sent) {
  using L = Layout<kBits>;
  constexpr unsigned kCount = L::kBlock / kWarp;
  unsigned levels[kEach];
#pragma unroll
  for (unsigned first = 0; first < kEach; first += kCount) {
    unsigned largest = 0;
#pragma unroll
    for (unsigned k = first; k < first + kCount; ++k) {
      largest = key_of(x[k]) > largest ? key_of(x[k]) : largest;
    }
    const few_bits::Peak peak(float_of(warp_max(largest)));
    float codes[kCount];
    const std::uint16_t scale = code_block<kBits, kCount>(x + first, peak, lifts, codes);
    if (lane_number() == 0) Access::set(record, first / kCount, scale);
#pragma unroll
    for (unsigned k = first; k < first + kCount; ++k) {
      const float code = codes[k - first];
      sent(k, code, widen(scale));
      levels[k] = kBits == 2 ? bits_of(code) >> 30 : as_integer(code) + L::kZero;
    }
  }
  Plane<std::uint32_t, L::kWidth, Access>::write(levels, 0, record + L::kLowAt);
  if (kBits == 3) Plane<std::uint16_t, 1, Access>::write(levels, 2, record + L::kHighAt);
}

// The mean of `count` records for a lane's entries.
template <int kBits, class Access, class RecordOf>
__device__ __forceinline__ void mean_of_rows(std::size_t count, float* mean, RecordOf record_of) {
  using L = Layout<kBits>;
  const float share = 1.0f / static_cast<float>(count);
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) mean[k] = -0.0f;  // adding to it changes no bit
  for (std::size_t message = 0; message < count; ++message) {
    const std::uint8_t* record = record_of(message);
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      unsigned level = Plane<std::uint32_t, L::kWidth, Access>::read(record + L::kLowAt, k);
      if (kBits == 3) level |= Plane<std::uint16_t, 1, Access>::read(record + L::kHighAt, k) << 2;
      const float scale =
          widen(Access::template get<std::uint16_t>(record, k * kWarp / L::kBlock)) * share;
      mean[k] += (kBits == 2 ? float_of(PAROPT_TWO_BIT_CODE(level))
                             : static_cast<float>(level) - L::kZero) *
                 scale;
    }
  }
}

}  // namespace paropt::cuda::few_bits_kernels
