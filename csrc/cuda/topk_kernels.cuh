// Top-k in one pass over the vector, without waiting for the host in between.
//
// The vector is split into tiles. A sample gives a bound that slightly more than k entries probably
// reach. One pass adds the gradient to the residual and copies the entries that reach the bound,
// the candidates, to a pool: tiles in any order, entries in order within a tile. A radix selection
// among the candidates finds the key of the k-th, the cut. Finally every tile counts its selected
// entries and writes them after those of the tiles before it.
//
// If the bound was wrong, because fewer than k entries reach it or more than the pool can hold, the
// kernels read the vector itself instead of the pool. That takes more passes over the vector, but
// the result is the same. Each kernel checks which case it is.
//
// A kernel takes a Search, or a Table whose mine() returns one for each row of the grid.
#pragma once

#include "cuda/cuda_common.cuh"

#ifndef __CUDACC_RTC__
#include <cmath>
#endif

namespace paropt::cuda::topk_kernels {

constexpr unsigned kVectors = 4;             // loads in flight per thread
constexpr std::size_t kSampleBytes = 32768;  // keys of the sample; they fit into shared memory
constexpr unsigned kDigitBits = 11;          // of a key, in one round of the selection
constexpr unsigned kBins = 1u << kDigitBits;

template <class T>
constexpr unsigned kPerVector = Vector<T>::kCount;
template <class T>
constexpr std::size_t kTile = kThreads * kVectors * kPerVector<T>;
template <class T>
constexpr std::size_t kSample = kSampleBytes / sizeof(T) / (sizeof(T) == 2 ? 2 : 1);
template <class T>
constexpr unsigned kKeyBits = 8 * sizeof(T) - 1;
template <class T>
constexpr unsigned kRounds = (kKeyBits<T> + kDigitBits - 1) / kDigitBits;

// From this density on, a pool would cost more memory traffic than it saves.
constexpr double kMaxShare = 0.25;

// The result of a round of the selection: the upper digits of the cut, and its rank among the keys
// with these digits. 64 bits suffice for every type.
struct Rank {
  Count key, rank;
};

struct State {
  Count nonfinite;  // infinite or NaN entries
  Count bound;      // key that candidates reach
  Count strict;     // 1 if candidates must exceed it, because too many entries equal it; else 0
  Count pooled;     // candidates, in the pool or not
  Count ties;       // entries whose key is the bound
  Rank rounds[8];

  __device__ Count above() const { return strict ? pooled : pooled - ties; }
};

struct Run {  // the candidates of a tile
  Count offset;
  std::uint32_t count;
};

struct SelectedCounts {  // selected entries, and entries that tie for the last places
  Count above, tied;
};

// The arguments of all kernels; the pointers are to device memory.
template <class T, class I>
struct Search {
  const T* gradient;
  T* residual;
  std::size_t n, k, tiles, capacity;
  State* state;
  std::uint32_t* bins;         // kBins for each round
  Run* runs;                   // by tile
  SelectedCounts* won_before;  // by tile: in the earlier tiles of its block
  SelectedCounts* won;         // by block
  I* positions;                // the pool
  T* values;
  I* selected;  // the result
  T* winning_values;

  // The vector after the first pass.
  __device__ const T* acc() const { return residual == nullptr ? gradient : residual; }

  __device__ bool direct() const { return state->pooled < k || state->pooled > capacity; }

  // The search of a Table may replace these.
  static constexpr bool kDropsZeros = false;
  __device__ const Search& mine() const { return *this; }
  __device__ T scaled(T x, std::size_t /*position*/) const { return x; }  // what is compared
  __device__ void take(Count to, I position, T x) const {
    selected[to] = position;
    winning_values[to] = x;
    if (residual != nullptr) residual[position] = T{};
  }
};

// ---- the bound ---------------------------------------------------------------------------------

// The bin of the entry that is number `rank` from the top, and its rank in that bin. All threads of
// a block must call it.
__device__ inline Rank find_bin(const std::uint32_t* bins, Count rank) {
  constexpr unsigned kEach = kBins / kThreads;
  __shared__ Rank found;
  // Thread 0 has the upper bins.
  const unsigned last = kBins - 1 - threadIdx.x * kEach;
  Count mine = 0;
  for (unsigned i = 0; i < kEach; ++i) mine += bins[last - i];
  Count total;
  Count before = block_sum_below(mine, total);
  if (before < rank && rank <= before + mine) {
    unsigned bin = last;
    while (before + bins[bin] < rank) before += bins[bin--];
    found = {bin, rank - before};
  }
  __syncthreads();
  const Rank result = found;
  __syncthreads();
  return result;
}

// Count a key in `bin`. One atomic counts all lanes with the bin of the first, for similar keys.
__device__ inline void count_in_bin(std::uint32_t* bins, bool counts, unsigned bin) {
  const unsigned active = __ballot_sync(kAllLanes, counts);
  if (active == 0) return;
  const int leader = __ffs(static_cast<int>(active)) - 1;
  const unsigned common = __shfl_sync(kAllLanes, bin, leader);
  const unsigned alike = __ballot_sync(kAllLanes, counts && bin == common);
  if (static_cast<int>(lane_number()) == leader) {
    atomicAdd(&bins[bin], static_cast<unsigned>(__popc(alike)));
  } else if (counts && bin != common) {
    atomicAdd(&bins[bin], 1u);
  }
}

template <class T>
__device__ unsigned digit_of(KeyOf<T> key, unsigned round) {
  return static_cast<unsigned>(key >> (kDigitBits * (kRounds<T> - 1 - round))) & (kBins - 1);
}

// Whether the digits of a key above the digit of this round equal `upper`.
template <class T>
__device__ bool belongs(KeyOf<T> key, unsigned round, Count upper) {
  const unsigned shift = kDigitBits * (kRounds<T> - round);
  return round == 0 || static_cast<Count>(key) >> shift == upper;
}

// The most sampled keys that may be candidates, if the one of this rank is the bound.
PAROPT_HOST_DEVICE inline std::size_t with_ties(std::size_t rank) { return rank + rank / 2; }

// Sample one entry at a hashed place in each of equally long strata. Neighbours would be cheaper to
// read, but in a gradient they share a scale. The sampled key of rank `rank` becomes the bound.
// Without a pool, no key reaches the bound. Runs in one thread block.
template <class T, class I, class Table = Search<T, I>>
__global__ void __launch_bounds__(kThreads) sample_kernel(Table table, std::size_t rank) {
  const auto& search = table.mine();
  if (search.capacity == 0 || search.n == 0) {
    if (threadIdx.x == 0) search.state->bound = ~Count{0};
    return;
  }
  __shared__ KeyOf<T> keys[kSample<T>];
  __shared__ std::uint32_t bins[kBins];
  const std::size_t size = kSample<T>, stratum = search.n / size;
#pragma unroll 8
  for (std::size_t i = threadIdx.x; i < size; i += kThreads) {
    const std::uint64_t hash = (i + 1) * 0x9e3779b97f4a7c15;  // Fibonacci hashing
    const std::size_t at = i * search.n / size + ((hash >> 32) * stratum >> 32);
    const T x = search.gradient[at];
    keys[i] =
        key_of(search.scaled(search.residual == nullptr ? x : sum(search.residual[at], x), at));
  }
  Rank found = {0, rank};
  for (unsigned round = 0; round < kRounds<T>; ++round) {
    for (unsigned i = threadIdx.x; i < kBins; i += kThreads) bins[i] = 0;
    __syncthreads();
    for (std::size_t first = 0; first < size; first += kThreads) {
      const std::size_t i = first + threadIdx.x;
      const KeyOf<T> key = i < size ? keys[i] : 0;
      count_in_bin(bins, i < size && belongs<T>(key, round, found.key), digit_of<T>(key, round));
    }
    __syncthreads();
    const Rank bin = find_bin(bins, found.rank);
    found = {found.key << kDigitBits | bin.key, bin.rank};
  }
  if (threadIdx.x > 0) return;
  search.state->bound = found.key;
  search.state->strict = rank - found.rank + bins[found.key % kBins] > with_ties(rank);
}

// ---- the pass over the vector ------------------------------------------------------------------

// The entries of a tile that one thread holds. A warp holds neighbouring entries: vector after
// vector, and within a vector lane after lane.
template <class T>
struct Part {
  Vector<T> vectors[kVectors];

  static __device__ std::size_t first(std::size_t tile, unsigned vector) {
    const unsigned row = warp_number() * kVectors + vector;
    return tile * kTile<T> + (row * kWarp + lane_number()) * kPerVector<T>;
  }

  __device__ void load(const T* x, std::size_t tile, std::size_t n, bool aligned) {
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      vectors[v] = load_vector(x, first(tile, v), n, aligned);
    }
  }

  template <class S>
  __device__ void scale(const S& search, std::size_t tile) {
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
#pragma unroll
      for (unsigned j = 0; j < kPerVector<T>; ++j) {
        const std::size_t at = first(tile, v) + j;
        if (at < search.n) vectors[v].at[j] = search.scaled(vectors[v].at[j], at);
      }
    }
  }
};

// acc = residual + gradient, also written to the residual.
template <class T>
__device__ void accumulate(Part<T>& part, T* residual, std::size_t tile, std::size_t n,
                           bool aligned) {
  Part<T> addend;
  addend.load(residual, tile, n, aligned);
#pragma unroll
  for (unsigned v = 0; v < kVectors; ++v) {
#pragma unroll
    for (unsigned j = 0; j < kPerVector<T>; ++j) {
      part.vectors[v].at[j] = sum(addend.vectors[v].at[j], part.vectors[v].at[j]);
    }
    store_vector(residual, Part<T>::first(tile, v), n, aligned, part.vectors[v]);
  }
}

struct Tally {
  unsigned hits = 0, ties = 0, nonfinite = 0;  // hits: of the warp; the others: of the lane
};

template <class T>
__device__ bool reaches(T x, Count bound, std::size_t at, std::size_t n) {
  return at < n && key_of(x) >= bound;
}

template <class T>
__device__ Tally tally(const Part<T>& part, std::size_t tile, std::size_t n, Count bound,
                       Count least) {
  Tally result;
#pragma unroll
  for (unsigned v = 0; v < kVectors; ++v) {
    const std::size_t first = Part<T>::first(tile, v);
#pragma unroll
    for (unsigned j = 0; j < kPerVector<T>; ++j) {
      const T x = part.vectors[v].at[j];
      const bool hit = reaches(x, least, first + j, n);
      result.hits += static_cast<unsigned>(__popc(__ballot_sync(kAllLanes, hit)));
      result.ties += first + j < n && key_of(x) == bound;
      result.nonfinite += key_of(x) >= FloatBits<T>::kInfinity;  // beyond n there are zeros
    }
  }
  return result;
}

// Write the candidates of a warp to the pool from `offset` on, in order.
template <class T, class I>
__device__ void move_to_pool(const Part<T>& part, std::size_t tile, std::size_t n, Count bound,
                             Count offset, I* positions, T* values) {
#pragma unroll
  for (unsigned v = 0; v < kVectors; ++v) {
    const std::size_t first = Part<T>::first(tile, v);
    unsigned hits = 0, below = 0, all = 0;
#pragma unroll
    for (unsigned j = 0; j < kPerVector<T>; ++j) {
      const bool hit = reaches(part.vectors[v].at[j], bound, first + j, n);
      const unsigned ballot = __ballot_sync(kAllLanes, hit);
      hits |= static_cast<unsigned>(hit) << j;
      below += static_cast<unsigned>(__popc(ballot & lanes_below()));
      all += static_cast<unsigned>(__popc(ballot));
    }
    Count to = offset + below;
#pragma unroll
    for (unsigned j = 0; j < kPerVector<T>; ++j) {
      if ((hits >> j & 1) == 0) continue;
      positions[to] = static_cast<I>(first + j);
      values[to++] = part.vectors[v].at[j];
    }
    offset += all;
  }
}

// Reserve room for the candidates of a tile and return where those of this warp go. `run` is the
// same for all threads.
__device__ inline Count reserve(unsigned hits, State* state, Run& run) {
  __shared__ Run reserved;
  unsigned total;
  // The first lane adds the count of its warp.
  const unsigned before = block_sum_below(lane_number() == 0 ? hits : 0u, total);
  if (threadIdx.x == 0) reserved = {total > 0 ? atomicAdd(&state->pooled, Count{total}) : 0, total};
  __syncthreads();
  run = reserved;
  return run.offset + __shfl_sync(kAllLanes, before, 0);
}

template <class T, class I, class Table = Search<T, I>>
__global__ void __launch_bounds__(kThreads) collect_kernel(Table table) {
  const auto& search = table.mine();
  const Count bound = search.state->bound, least = bound + search.state->strict;
  const bool aligned = vectors_fit(search.gradient) && vectors_fit(search.residual);
  unsigned nonfinite = 0, ties = 0;
  for (std::size_t tile = blockIdx.x; tile < search.tiles; tile += gridDim.x) {
    Part<T> part;
    part.load(search.gradient, tile, search.n, aligned);
    if (search.residual != nullptr) accumulate(part, search.residual, tile, search.n, aligned);
    part.scale(search, tile);
    const Tally found = tally(part, tile, search.n, bound, least);
    nonfinite += found.nonfinite;
    ties += found.ties;
    Run run;
    const Count offset = reserve(found.hits, search.state, run);
    if (threadIdx.x == 0) search.runs[tile] = run;
    if (run.offset + run.count <= search.capacity && found.hits > 0) {
      move_to_pool(part, tile, search.n, least, offset, search.positions, search.values);
    }
  }
  nonfinite = block_sum(nonfinite);
  ties = block_sum(ties);
  if (threadIdx.x == 0 && nonfinite > 0) atomicAdd(&search.state->nonfinite, Count{nonfinite});
  if (threadIdx.x == 0 && ties > 0) atomicAdd(&search.state->ties, Count{ties});
}

// ---- the cut -----------------------------------------------------------------------------------

// Whether the cut is the bound, as with few distinct values. The search is then skipped.
template <class T, class I>
__device__ bool cut_is_bound(const Search<T, I>& search) {
  const Count above = search.state->above();
  return above < search.k && search.k <= above + search.state->ties;
}

// The result of the rounds before this one. Block 0 stores it for the next round.
template <class T, class I>
__device__ Rank rank_before(const Search<T, I>& search, unsigned round) {
  if (round == 0) return {0, search.k};
  const Rank before = round == 1 ? Rank{0, search.k} : search.state->rounds[round - 1];
  const Rank bin = find_bin(search.bins + (round - 1) * kBins, before.rank);
  const Rank rank = {before.key << kDigitBits | bin.key, bin.rank};
  if (blockIdx.x == 0 && threadIdx.x == 0) search.state->rounds[round] = rank;
  return rank;
}

// The key of the last selected entry, and how many entries of this key win.
template <class T, class I>
__device__ Rank find_threshold(const Search<T, I>& search) {
  const State& state = *search.state;
  if (cut_is_bound(search)) return {state.bound, search.k - state.above()};
  return rank_before(search, kRounds<T>);
}

// One round: count the remaining keys in bins by their next digit.
template <class T, class I, class Table = Search<T, I>>
__global__ void __launch_bounds__(kThreads) histogram_kernel(Table table, unsigned round) {
  const auto& search = table.mine();
  __shared__ std::uint32_t bins[kBins];
  if (search.k == 0 || cut_is_bound(search)) return;
  const Rank rank = rank_before(search, round);
  for (unsigned i = threadIdx.x; i < kBins; i += kThreads) bins[i] = 0;
  __syncthreads();
  const bool direct = search.direct();
  const std::size_t size = direct ? search.n : search.state->pooled;
  for (std::size_t first = blockIdx.x * std::size_t{kThreads}; first < size;
       first += grid_threads()) {
    const std::size_t i = first + threadIdx.x;
    KeyOf<T> key = 0;
    if (i < size) key = key_of(direct ? search.scaled(search.acc()[i], i) : search.values[i]);
    count_in_bin(bins, i < size && belongs<T>(key, round, rank.key), digit_of<T>(key, round));
  }
  __syncthreads();
  for (unsigned i = threadIdx.x; i < kBins; i += kThreads) {
    if (bins[i] > 0) atomicAdd(&search.bins[round * kBins + i], bins[i]);
  }
}

// ---- the selected entries ----------------------------------------------------------------------

// The entries of a tile that may win.
template <class T, class I>
struct Entries {
  const T* values;
  const I* positions;  // null if they are all entries of the tile
  std::size_t first, count;

  __device__ Entries(const Search<T, I>& search, std::size_t tile) {
    if (search.direct()) {
      first = tile * kTile<T>;
      count = search.n - first < kTile<T> ? search.n - first : kTile<T>;
      values = search.acc() + first;
      positions = nullptr;
    } else {
      first = 0;
      count = search.runs[tile].count;
      values = search.values + search.runs[tile].offset;
      positions = search.positions + search.runs[tile].offset;
    }
  }

  template <class S>
  __device__ T value(const S& search, std::size_t i) const {
    return positions == nullptr ? search.scaled(values[i], first + i) : values[i];
  }

  __device__ I position(std::size_t i) const {
    return positions == nullptr ? static_cast<I>(first + i) : positions[i];
  }
};

// A thread block works on neighbouring tiles, each of its warps on one tile at a time.
__device__ inline std::size_t tiles_of_block(std::size_t tiles) {
  return (tiles + gridDim.x - 1) / gridDim.x;
}

template <class T, class I, class S>
__device__ SelectedCounts count_selected(const S& search, const Entries<T, I>& entries, Count cut) {
  unsigned above = 0, tied = 0;
  for (std::size_t i = lane_number(); i < entries.count; i += kWarp) {
    const Count key = key_of(entries.value(search, i));
    above += key > cut;
    tied += key == cut;
  }
  return {warp_sum(above), warp_sum(tied)};
}

template <class T, class I, class Table = Search<T, I>>
__global__ void __launch_bounds__(kThreads) count_kernel(Table table) {
  const auto& search = table.mine();
  if (search.k == 0) return;
  __shared__ SelectedCounts of_warp[kWarps];
  const Rank cut = find_threshold(search);
  if (blockIdx.x == 0 && threadIdx.x == 0) search.state->rounds[kRounds<T>] = cut;
  const std::size_t each = tiles_of_block(search.tiles), begin = blockIdx.x * each;
  const std::size_t end = begin + each < search.tiles ? begin + each : search.tiles;
  SelectedCounts before = {0, 0};
  for (std::size_t first = begin; first < end; first += kWarps) {
    const std::size_t tile = first + warp_number();
    SelectedCounts mine = {0, 0};
    if (tile < end) mine = count_selected(search, Entries<T, I>(search, tile), cut.key);
    if (lane_number() == 0) of_warp[warp_number()] = mine;
    __syncthreads();
    SelectedCounts start = before;
    for (unsigned warp = 0; warp < kWarps; ++warp) {
      if (warp < warp_number()) {
        start = {start.above + of_warp[warp].above, start.tied + of_warp[warp].tied};
      }
      before = {before.above + of_warp[warp].above, before.tied + of_warp[warp].tied};
    }
    if (lane_number() == 0 && tile < end) search.won_before[tile] = start;
    __syncthreads();
  }
  if (threadIdx.x == 0) search.won[blockIdx.x] = before;
}

// Write the selected entries of a tile, with `before` in the tiles before it. Ties win while places
// are left.
template <class T, class I, class S>
__device__ void write_selected(const S& search, const Entries<T, I>& entries, SelectedCounts before,
                               Rank cut) {
  for (std::size_t first = 0; first < entries.count; first += kWarp) {
    const std::size_t i = first + lane_number();
    const bool there = i < entries.count;
    const T x = there ? entries.value(search, i) : T{};
    const Count key = key_of(x);
    const unsigned above = __ballot_sync(kAllLanes, there && key > cut.key);
    const unsigned tied = __ballot_sync(kAllLanes, there && key == cut.key);
    const Count ties = before.tied + static_cast<unsigned>(__popc(tied & lanes_below()));
    const bool wins = there && (key > cut.key || (key == cut.key && ties < cut.rank));
    if (wins) {
      const Count to = before.above + static_cast<unsigned>(__popc(above & lanes_below())) +
                       (ties < cut.rank ? ties : cut.rank);
      search.take(to, entries.position(i), x);
    }
    before.above += static_cast<unsigned>(__popc(above));
    before.tied += static_cast<unsigned>(__popc(tied));
  }
}

// Four blocks per multiprocessor leave 64 registers per thread; with five some would spill.
template <class T, class I, class Table = Search<T, I>>
__global__ void __launch_bounds__(kThreads, 4) write_kernel(Table table) {
  const auto& search = table.mine();
  if (search.k == 0) return;
  SelectedCounts before = {0, 0};
  for (unsigned block = threadIdx.x; block < blockIdx.x; block += kThreads) {
    before = {before.above + search.won[block].above, before.tied + search.won[block].tied};
  }
  before = {block_sum(before.above), block_sum(before.tied)};
  Rank cut = search.state->rounds[kRounds<T>];
  if (search.kDropsZeros && cut.key == 0) cut.rank = 0;
  const std::size_t each = tiles_of_block(search.tiles), begin = blockIdx.x * each;
  const std::size_t end = begin + each < search.tiles ? begin + each : search.tiles;
  for (std::size_t tile = begin + warp_number(); tile < end; tile += kWarps) {
    const SelectedCounts inside = search.won_before[tile];
    const SelectedCounts start = {before.above + inside.above, before.tied + inside.tied};
    write_selected(search, Entries<T, I>(search, tile), start, cut);
  }
}

// ---- the size of the pool ----------------------------------------------------------------------

#ifndef __CUDACC_RTC__
template <class T>
bool pools(std::size_t n, std::size_t k) {
  return n >= 4 * kSample<T> && static_cast<double>(k) < kMaxShare * static_cast<double>(n);
}

// The rank in the sample of a key that almost certainly k entries reach.
template <class T>
std::size_t sample_rank(std::size_t n, std::size_t k) {
  const double expected = static_cast<double>(k) / static_cast<double>(n) * kSample<T>;
  return static_cast<std::size_t>(expected + 4.5 * std::sqrt(expected) + 4);
}

// Room for all entries that reach that key, with five standard deviations to spare. At a low
// density they are many times k.
template <class T>
std::size_t pool_size(std::size_t n, std::size_t k) {
  const auto rank = static_cast<double>(with_ties(sample_rank<T>(n, k)));
  return static_cast<std::size_t>(rank + 5 * std::sqrt(rank)) * ceil_div(n, kSample<T>);
}

#endif

}  // namespace paropt::cuda::topk_kernels
