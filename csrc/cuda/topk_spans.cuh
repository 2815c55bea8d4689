// How the kernels of Top-k read a vector: a warp takes a span of it, and waits for no other warp.
//
// Few entries matter, so testing the others must cost little. A warp tests a tile in registers,
// lists the entries that pass in shared memory, and then visits those with all its lanes.
#pragma once

#include "cuda/cuda_common.cuh"

namespace paropt::cuda::topk_kernels {

constexpr unsigned kVectors = 4;  // of a lane, in a tile

template <class T>
constexpr unsigned kPerVector = Vector<T>::kCount;
template <class T>
constexpr unsigned kTile = kWarp * kVectors * kPerVector<T>;

// Keys as wide as a register.
template <class T>
using Key = std::conditional_t<sizeof(T) == 8, Count, unsigned>;

// Keys from `first` to `last`.
template <class T>
struct Keys {
  Key<T> first, last;

  __device__ bool has(Key<T> key) const { return key - first <= last - first; }
};

template <class T>
__device__ Keys<T> keys_from(Count first) {
  return {static_cast<Key<T>>(first), FloatBits<T>::kMagnitude};
}

// Entries [first, first + size) of a vector. A place counts from `first`.
struct Span {
  std::size_t first;
  unsigned size;
};

// Let a warp begin to fetch the first entries of a span into the cache.
template <class T>
__device__ __forceinline__ void prefetch_span(const T* vector, Span span, unsigned most) {
  prefetch(vector + span.first, (span.size < most ? span.size : most) * sizeof(T));
}

// The bits of a NaN decide its rank. A GPU would drop them, so this follows x86 and ml_dtypes.
template <class T>
__device__ __forceinline__ T sum_as_on_host(T a, T b) {
  using Bits = FloatBits<T>;
  constexpr KeyOf<T> kQuiet = Bits::kInfinity | Bits::kInfinity >> 1, kSign = Bits::kMagnitude + 1;
  T result = sum(a, b);
  if (key_of(result) <= Bits::kInfinity) return result;
  const T nan = key_of(a) > Bits::kInfinity ? a : b;
  KeyOf<T> bits = kSign;
  if (key_of(nan) > Bits::kInfinity) memcpy(&bits, &nan, sizeof bits);
  bits = (std::is_same_v<T, BFloat16> ? bits & kSign : bits) | kQuiet;
  memcpy(&result, &bits, sizeof bits);
  return result;
}

// The entries of a tile that a lane holds. The tile has vector after vector, and within a vector
// lane after lane.
template <class T>
struct Part {
  Vector<T> vectors[kVectors];

  static __device__ unsigned place(unsigned vector) {
    return (vector * kWarp + lane_number()) * kPerVector<T>;
  }

  __device__ __forceinline__ void load(const T* tile) {
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) vectors[v] = load_once(tile + place(v));
  }

  // Add the residual, and write the sum there too. Unless that has a NaN: then return false.
  __device__ __forceinline__ bool accumulate(const Part& before, T* residual) {
    bool has_nan = false;
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
#pragma unroll
      for (unsigned j = 0; j < kPerVector<T>; ++j) {
        vectors[v].at[j] = sum(before.vectors[v].at[j], vectors[v].at[j]);
        has_nan |= key_of(vectors[v].at[j]) > FloatBits<T>::kInfinity;
      }
    }
    if (__any_sync(kAllLanes, has_nan)) return false;
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v)
      store_vector(residual, place(v), kTile<T>, true, vectors[v]);
    return true;
  }

  __device__ __forceinline__ void multiply(T factor) {
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
#pragma unroll
      for (unsigned j = 0; j < kPerVector<T>; ++j) vectors[v].at[j] *= factor;
    }
  }

  // A byte for each vector, with a bit for each entry that has one of the keys.
  __device__ __forceinline__ unsigned test(Keys<T> keys) const {
    unsigned hits = 0;
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
#pragma unroll
      for (unsigned j = 0; j < kPerVector<T>; ++j) {
        if (keys.has(key_of(vectors[v].at[j]))) hits |= 1u << (8 * v + j);
      }
    }
    return hits;
  }
};

// The shared memory of a warp: a tile, and the places of its entries that have passed the test.
template <class T>
struct Stage {
  Vector<T> vectors[kVectors * kWarp];
  std::uint16_t places[kTile<T>];

  static __device__ Stage& mine() {
    __shared__ Stage stages[kWarps];
    return stages[warp_number()];
  }

  __device__ T& operator[](unsigned place) { return reinterpret_cast<T*>(vectors)[place]; }

  __device__ __forceinline__ void put(const Part<T>& part) {
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) vectors[v * kWarp + lane_number()] = part.vectors[v];
  }

  // List the places below `size` from the lanes' results of Part::test; return their number.
  __device__ __forceinline__ unsigned list(unsigned tested, unsigned size) {
    constexpr unsigned kEach = kVectors * kPerVector<T>, kLanes = kWarp / kVectors;
    const unsigned first = lane_number() * kEach;
    unsigned hits = 0;  // of kEach neighbouring entries
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      const unsigned other = __shfl_sync(kAllLanes, tested, lane_number() % kLanes * kVectors + v);
      hits |= (other >> lane_number() / kLanes * 8 & 255) << v * kPerVector<T>;
    }
    if (first + kEach > size) hits &= first < size ? (1u << (size - first)) - 1 : 0;
    const unsigned end = warp_sum_up_to<unsigned>(__popc(hits));
    for (unsigned to = end; hits != 0;) {
      const unsigned bit = 31 - __clz(static_cast<int>(hits));
      places[--to] = static_cast<std::uint16_t>(first + bit);
      hits ^= 1u << bit;
    }
    __syncwarp();
    return __shfl_sync(kAllLanes, end, kWarp - 1);
  }
};

// Read a tile entry by entry, by way of the stage. That serves an incomplete or misaligned one, a
// sum with a NaN, and entries with several scales. Those from `size` on are zero.
template <bool kAdds, class T, class S>
__device__ __forceinline__ void read_singly(Part<T>& part, const S& search, std::size_t first,
                                            unsigned size) {
  constexpr unsigned kLoads = 8;  // in flight per lane
  Stage<T>& stage = Stage<T>::mine();
  __syncwarp();  // other lanes may have loaded the residual that this one overwrites
#pragma unroll 1
  for (unsigned from = lane_number(); from < kTile<T>; from += kLoads * kWarp) {
    T x[kLoads] = {};
    [[maybe_unused]] T before[kLoads] = {};
#pragma unroll
    for (unsigned j = 0, i = from; j < kLoads; ++j, i += kWarp) {
      if (i < size) x[j] = (kAdds ? search.gradient : search.acc())[first + i];
      if (kAdds && i < size) before[j] = search.residual[first + i];
    }
#pragma unroll
    for (unsigned j = 0, i = from; j < kLoads; ++j, i += kWarp) {
      if (kAdds && i < size) search.residual[first + i] = x[j] = sum_as_on_host(before[j], x[j]);
      stage[i] = x[j];
    }
  }
  if constexpr (S::kScales && !kAdds) {
#pragma unroll 1
    for (unsigned i = lane_number(); i < size && i < kTile<T>; i += kWarp) {
      stage[i] = search.scaled(stage[i], first + i);
    }
  }
  __syncwarp();
#pragma unroll
  for (unsigned v = 0; v < kVectors; ++v)
    part.vectors[v] = stage.vectors[v * kWarp + lane_number()];
  __syncwarp();
}

// Read a span, and call visit(is_there, number, place, x) in all lanes for up to 32 entries at a
// time: those with one of the keys, numbered in order. Returns how many these are. With kAdds, the
// gradient is added to the residual on the way. It prefetches so many tiles `ahead`.
template <bool kAdds, class T, class S, class Visit>
__device__ __forceinline__ unsigned read_span(const S& search, Span span, Keys<T> keys, Visit visit,
                                              unsigned ahead = 0) {
  const T* const x = (kAdds ? search.gradient : search.acc()) + span.first;
  T* const residual = kAdds ? search.residual + span.first : nullptr;
  Stage<T>& stage = Stage<T>::mine();
  Part<T> part;
  [[maybe_unused]] Part<T> before;
  [[maybe_unused]] T factor;
  bool is_loaded;
  const auto fetch = [&](unsigned at) {
    is_loaded = span.size - at >= kTile<T> && vectors_fit(x) && (!kAdds || vectors_fit(residual));
    if (!is_loaded) return;
    part.load(x + at);
    if constexpr (kAdds) before.load(residual + at);
    if constexpr (S::kScales && !kAdds) is_loaded = (factor = search.factor(span.first + at)) != 0;
  };
  fetch(0);
  prefetch_span(search.acc(), span, ahead * kTile<T>);
  unsigned found = 0;
#pragma unroll 1
  for (unsigned at = 0; at < span.size; at += kTile<T>) {
    const unsigned left = span.size - at;
    if (ahead > 0 && left >= (ahead + 1) * kTile<T>) {
      prefetch(x + at + ahead * kTile<T>, kTile<T> * sizeof(T));
    }
    if constexpr (kAdds) is_loaded = is_loaded && part.accumulate(before, residual + at);
    if (!is_loaded) {
      read_singly<kAdds>(part, search, span.first + at, left);
    } else if constexpr (S::kScales && !kAdds) {
      if (factor != 1) part.multiply(factor);
    }
    const unsigned tested = part.test(keys);
    const bool has_hits = __any_sync(kAllLanes, tested != 0);
    if (has_hits) stage.put(part);
    if (left > kTile<T>) fetch(at + kTile<T>);  // under way during the visits
    if (!has_hits) continue;
    const unsigned count = stage.list(tested, left);
#pragma unroll 1
    for (unsigned first = 0; first < count; first += kWarp) {
      const unsigned i = first + lane_number(), place = i < count ? stage.places[i] : 0;
      visit(i < count, found + i, at + place, stage[place]);
    }
    found += count;
    __syncwarp();
  }
  return found;
}

// The same for entries that have been listed. Without `places`, all get the place 0.
template <class T, class Visit>
__device__ __forceinline__ void read_list(const T* values, const std::uint16_t* places,
                                          unsigned count, Visit visit) {
  constexpr unsigned kLoads = sizeof(T) == 8 ? 4 : 8;  // in flight per lane
#pragma unroll 1
  for (unsigned first = 0; first < count; first += kLoads * kWarp) {
    T x[kLoads] = {};
    unsigned at[kLoads] = {};
#pragma unroll
    for (unsigned j = 0; j < kLoads; ++j) {
      const unsigned i = first + j * kWarp + lane_number();
      if (i < count) x[j] = values[i];
      if (i < count && places != nullptr) at[j] = places[i];
    }
#pragma unroll
    for (unsigned j = 0; j < kLoads; ++j) {
      const unsigned i = first + j * kWarp + lane_number();
      if (first + j * kWarp < count) visit(i < count, i, at[j], x[j]);
    }
  }
}

}  // namespace paropt::cuda::topk_kernels
