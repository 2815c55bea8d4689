// A warp writes and reads the record of a quantized row; lane l has the entries l, l + 32 and so
// on. NVRTC compiles it too, so it has no host code.
#pragma once

#include "cuda/warp.cuh"
#include "kernels/quantization/few_bits_format.hpp"
#include "kernels/quantization/quantize_scalars.hpp"

namespace paropt::cuda::few_bits_kernels {

using few_bits::kRow;
using few_bits::Layout;
using few_bits::widen;

constexpr unsigned kEach = kRow / kWarp;  // entries of a lane

// The shuffle tells the compiler that all lanes have the same row. It then computes an address once
// for the warp, and prepares for no divergence in the loop over the rows.
__device__ __forceinline__ std::size_t first_row() {
  return blockIdx.x * kWarps + __shfl_sync(kAllLanes, warp_number(), 0);
}
__device__ __forceinline__ std::size_t row_step() { return grid_threads() / kWarp; }

__device__ __forceinline__ std::size_t entry_of(std::size_t row, unsigned k) {
  return row * kRow + k * kWarp + lane_number();
}

// How many entries of a row are below n.
__device__ __forceinline__ unsigned size_of_row(std::size_t row, std::size_t n) {
  return row < n / kRow ? kRow : row == n / kRow ? n % kRow : 0;
}

// Call visit(k) for a lane's entries among the first `size` of a row. Nearly all rows are whole,
// and need no test for each entry.
template <class Visit>
__device__ __forceinline__ void for_entries(unsigned size, Visit visit) {
  if (size == kRow) {
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) visit(k);
  } else {
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      if (k * kWarp + lane_number() < size) visit(k);
    }
  }
}

// Begin to fetch a row into the cache, so that its loads wait less.
template <class T>
__device__ __forceinline__ void prefetch_row(const T* vector, std::size_t row) {
  prefetch(vector + row * kRow, kRow * sizeof(T));
}

// The lowest bits of x + kRounder are those of the nearest integer. A GPU adds eight times as fast
// as it converts.
constexpr float kRounder = 0x1.8p23f;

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
  int total = 0;
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) {
    const float counted = x[k] == x[k] ? fminf(fabsf(x[k]), few_bits::kMaxCounted) : 0.0f;
    total += nearest(counted * few_bits::kCountGrid);
  }
  return static_cast<float>(warp_sum(total));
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

// The product with a positive factor. A magnitude below 1 is raised to 1, with that probability.
__device__ __forceinline__ float lifted(float x, float factor) {
  const float size = fabsf(x) * factor;
  const float draw =
      static_cast<float>(bits_of(size) * few_bits::kDrawFactor >> 8) * few_bits::kDrawUnit;
  return copysignf(draw < size ? fmaxf(size, 1.0f) : size, x);
}

// Write the record of x, and call sent(k, code, scale) for each of a lane's entries.
//
// The divisions of all blocks would take a sixth of the time if every lane did them. So lane l
// does those of the block l % kBlocks.
template <int kBits, class Access, class Sent>
__device__ __forceinline__ void write_row(const float* x, bool lifts, std::uint8_t* record,
                                          Sent sent) {
  using L = Layout<kBits>;
  constexpr unsigned kCount = L::kBlock / kWarp;
  const unsigned own = lane_number() % L::kBlocks;
  unsigned peaks[L::kBlocks] = {}, own_peak = 0;
#pragma unroll
  for (unsigned b = 0; b < L::kBlocks; ++b) {
#pragma unroll
    for (unsigned k = b * kCount; k < (b + 1) * kCount; ++k) {
      peaks[b] = key_of(x[k]) > peaks[b] ? key_of(x[k]) : peaks[b];
    }
    peaks[b] = warp_max(peaks[b]);
    if (b == own) own_peak = peaks[b];
  }
  const few_bits::Peak peak(float_of(own_peak));
  // The first kBlocks lanes have the factors to the grid, and the next ones those to the codes.
  const float factor = (lane_number() < L::kBlocks ? few_bits::kGrid : L::kReach) / peak.value;
  float codes[kEach];
  unsigned levels[kEach];
  int own_energy = 0, own_dot = 0;
#pragma unroll
  for (unsigned b = 0; b < L::kBlocks; ++b) {
    const float to_grid = __shfl_sync(kAllLanes, factor, b);
    const float to_code = __shfl_sync(kAllLanes, factor, L::kBlocks + b);
    const bool usable = few_bits::Peak(float_of(peaks[b])).usable;
    int grid[kCount], squares = 0, dot = 0;
#pragma unroll
    for (unsigned i = 0; i < kCount; ++i) {
      grid[i] = nearest((usable ? x[b * kCount + i] : 0.0f) * to_grid);
      squares += grid[i] * grid[i];
    }
    const int energy = warp_sum(squares);
#pragma unroll
    for (unsigned i = 0, k = b * kCount; i < kCount; ++i, ++k) {
      const float entry = usable ? x[k] : 0.0f;
      if constexpr (kBits == 2) {
        const bool is_large = grid[i] * grid[i] * 64 > energy;
        codes[k] = copysignf(is_large ? few_bits::kLargeCode : 1.0f, entry);
        levels[k] = bits_of(codes[k]) >> 30;
        dot += grid[i] * nearest(codes[k]);
      } else {
        const float exact = lifts ? lifted(entry, to_code) : entry * to_code;
        const float moved = exact + (kRounder + L::kZero);
        codes[k] = moved - (kRounder + L::kZero);  // kZero is even, so ties round as without it
        levels[k] = bits_of(moved);                // a plane takes only its own bits
        dot += grid[i] * static_cast<int>(levels[k] - bits_of(kRounder + L::kZero));
      }
    }
    dot = warp_sum(dot);
    if (b == own) own_energy = energy, own_dot = dot;
  }
  const std::uint16_t scale =  // it counts only in the first kBlocks lanes
      peak.scale(static_cast<float>(own_energy), static_cast<float>(own_dot), factor);
  if (lane_number() < L::kBlocks) Access::set(record, own, scale);
#pragma unroll
  for (unsigned b = 0; b < L::kBlocks; ++b) {
    const float of_block = __shfl_sync(kAllLanes, widen(scale), b);
#pragma unroll
    for (unsigned k = b * kCount; k < (b + 1) * kCount; ++k) sent(k, codes[k], of_block);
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
