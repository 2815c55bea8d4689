// Top-k in one pass over the vector, without waiting for the host in between.
//
// A sample gives a bracket of keys that probably holds the k-th one, the cut. One pass adds the
// gradient to the residual, and copies the entries that reach the bracket, the candidates, to the
// pool of their span. It also counts those inside the bracket in a histogram. Further histograms of
// the candidates narrow the bracket to the cut. Finally every span counts its selected entries, and
// writes them after those of the spans before it.
//
// A span whose pool is too small is read again, and so are all spans if the bracket was too high.
// That takes more passes over the vector, but the result is the same. No block waits for another.
//
// A kernel takes a Search, or a Table whose mine() returns one for each row of the grid.
#pragma once

#include "cuda/topk_spans.cuh"

namespace paropt::cuda::topk_kernels {

constexpr unsigned kDigitBits = 11;  // of a key, in one histogram
constexpr unsigned kBins = 1u << kDigitBits;
constexpr unsigned kMaxGroups = 2048;  // of the sample

// So many histograms find a key without a bracket. A search has room for one more.
template <class T>
constexpr unsigned kRounds = (8 * sizeof(T) - 1 + kDigitBits - 1) / kDigitBits;

// The cut is among the keys from `first` to `last`, and number `rank` of them from the top.
struct Bracket {
  Count first, last, rank;

  __device__ bool is_one_key() const { return first == last; }
  // A histogram has the bins (key - first) >> shift.
  __device__ unsigned shift() const {
    const int bits = 64 - __clzll(static_cast<long long>(last - first));
    return bits > int{kDigitBits} ? bits - kDigitBits : 0;
  }
  __device__ Bracket bin(unsigned number, Count rank_in_it) const {
    const Count from = first + (Count{number} << shift()), to = from + ((Count{1} << shift()) - 1);
    return {from, to < last ? to : last, rank_in_it};
  }
  template <class T>
  __device__ Keys<T> keys() const {
    return {static_cast<Key<T>>(first), static_cast<Key<T>>(last)};
  }
};

struct State {
  Count nonfinite;      // infinite or NaN entries
  Count candidates;     // in the pools or not
  Count above;          // candidates beyond the first bracket
  Bracket brackets[7];  // of each histogram
  Bracket cut;          // after the last one
};

// What the host waits for.
struct Outcome {
  Count nonfinite;
  bool is_complete;  // or else the histograms have been too few, and nothing is written
};

// Selected entries, and entries that tie for the last places; of a span or of a block's spans.
struct alignas(8) Tally {
  unsigned above, tied;
};

// What the host decides from n and k.
struct Plan {
  unsigned span, pool;     // entries of a span, and the room for its candidates
  unsigned groups, draws;  // of the sample, and the entries of each group
  unsigned upper, lower;   // the ranks of the groups that give the bracket; 0 for none
  Count least;             // no candidate has a lower key
};

// The arguments of all kernels; the pointers are to device memory.
template <class T>
struct Search {
  const T* gradient;
  T* residual;
  std::size_t n, k;
  Plan plan;
  State* state;
  Count* bins;  // kBins for each histogram
  Key<T>* sample;
  unsigned* candidates;     // by span
  Tally *tallies, *totals;  // by span, and by kWarps spans
  std::uint16_t* places;    // the pools
  T* values;
  void* selected;  // the result
  bool is_wide;    // whether its indices have 64 bits
  T* winning_values;

  // The vector after the first pass.
  __device__ const T* acc() const { return residual == nullptr ? gradient : residual; }

  __device__ bool has_span(unsigned number) const { return std::size_t{number} * plan.span < n; }
  __device__ Span span(unsigned number) const {
    const std::size_t first = std::size_t{number} * plan.span;
    return {first, static_cast<unsigned>(n - first < plan.span ? n - first : plan.span)};
  }

  // The search of a Table may replace these.
  static constexpr bool kDropsZeros = false, kScales = false;
  __device__ const Search& mine() const { return *this; }
  __device__ T scaled(T x, std::size_t /*position*/) const { return x; }  // what is compared
  __device__ void take(Count to, std::size_t position, T x) const {
    if (is_wide) {
      static_cast<std::uint64_t*>(selected)[to] = position;
    } else {
      static_cast<std::uint32_t*>(selected)[to] = static_cast<std::uint32_t>(position);
    }
    winning_values[to] = x;
    if (residual != nullptr) residual[position] = T{};
  }
};

// The workspace of the searches of several rows, which share a plan.
template <class T>
struct Room {
  Plan plan;
  PerRow<State> state;
  PerRow<Count> bins;
  PerRow<Key<T>> sample;
  PerRow<unsigned> candidates;
  PerRow<Tally> tallies, totals;
  PerRow<std::uint16_t> places;
  PerRow<T> values;

  // It still lacks the arrays of the result.
  PAROPT_HOST_DEVICE Search<T> search(unsigned row, const T* gradient, T* residual, std::size_t n,
                                      std::size_t k) const {
    return {gradient,
            residual,
            n,
            k,
            plan,
            state.of(row),
            bins.of(row),
            sample.of(row),
            candidates.of(row),
            tallies.of(row),
            totals.of(row),
            places.of(row),
            values.of(row),
            nullptr,
            false,
            nullptr};
  }
};

// ---- histograms --------------------------------------------------------------------------------

__device__ inline unsigned* shared_bins() {
  __shared__ unsigned bins[kBins];
  return bins;
}

// All threads of a block must call it.
__device__ inline unsigned* empty_bins() {
  unsigned* const bins = shared_bins();
  for (unsigned i = threadIdx.x; i < kBins; i += kThreads) bins[i] = 0;
  __syncthreads();
  return bins;
}

// Add the block's histogram to that of the grid. All its threads must call it.
__device__ inline void add_bins(Count* to) {
  const unsigned* const bins = shared_bins();
  __syncthreads();
  for (unsigned i = threadIdx.x; i < kBins; i += kThreads) {
    if (bins[i] > 0) atomicAdd(&to[i], Count{bins[i]});
  }
}

// A histogram, divided among the threads of a block, which all call each function.
template <class U>
struct Histogram {
  static constexpr unsigned kEach = kBins / kThreads;
  U counts[kEach], before, total;  // thread 0 has the upper bins

  __device__ __forceinline__ explicit Histogram(const U* bins) {
    U mine = 0;
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i) mine += counts[i] = bins[top() - i];
    before = block_sum_below(mine, total);
  }

  static __device__ unsigned top() { return kBins - 1 - threadIdx.x * kEach; }

  // The bin of the key that is number `rank` from the top, which must exist.
  __device__ __forceinline__ Bracket narrowed(Bracket bracket, U rank) const {
    __shared__ unsigned bin;
    __shared__ U rank_in_it;
    U passed = before;
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i) {
      if (passed < rank && rank <= passed + counts[i]) bin = top() - i, rank_in_it = rank - passed;
      passed += counts[i];
    }
    __syncthreads();
    const Bracket result = bracket.bin(bin, rank_in_it);
    __syncthreads();
    return result;
  }
};

// ---- the bracket -------------------------------------------------------------------------------

// A warp finds the largest key of a group of entries at random places. Neighbours would be cheaper
// to read, but in a gradient they share a scale. It also clears what later kernels add to.
template <class T, class Table>
__global__ void __launch_bounds__(kThreads) sample_kernel(Table table) {
  await_previous_kernel();
  const auto& search = table.mine();
  const Plan plan = search.plan;
  for (unsigned i = grid_thread(); i < (kRounds<T> + 1) * kBins; i += grid_threads()) {
    search.bins[i] = 0;
  }
  if (grid_thread() == 0) *search.state = {};
  if (search.n == 0) return;
  for (unsigned group = grid_thread() / kWarp; group < plan.groups;
       group += grid_threads() / kWarp) {
    constexpr unsigned kLoads = 4;
    T x[kLoads] = {}, before[kLoads] = {};
    std::size_t at[kLoads];
#pragma unroll
    for (unsigned j = 0; j < kLoads; ++j) {
      const unsigned draw = j * kWarp + lane_number();
      if (draw >= plan.draws) continue;
      std::uint64_t hash = (group * plan.draws + draw + Count{1}) * 0x9e3779b97f4a7c15;
      hash = (hash ^ hash >> 32) * 0xbf58476d1ce4e5b9;
      at[j] = static_cast<std::size_t>(static_cast<double>(hash >> 12) * 0x1p-52 *
                                       static_cast<double>(search.n));
      x[j] = search.gradient[at[j]];
      if (search.residual != nullptr) before[j] = search.residual[at[j]];
    }
    Key<T> largest = 0;
#pragma unroll
    for (unsigned j = 0; j < kLoads; ++j) {
      if (j * kWarp + lane_number() >= plan.draws) continue;
      const Key<T> key = key_of(search.scaled(sum(before[j], x[j]), at[j]));
      largest = key > largest ? key : largest;
    }
    largest = warp_max(largest);
    if (lane_number() == 0) search.sample[group] = largest;
  }
}

// Two histograms of the sample give the first bracket. All threads of a block must call it.
template <class T>
__device__ __forceinline__ Bracket first_bracket(const Search<T>& search) {
  constexpr unsigned kEach = kMaxGroups / kThreads;
  const Plan& plan = search.plan;
  if (plan.groups == 0) return {plan.least, FloatBits<T>::kMagnitude, 0};
  Key<T> keys[kEach];
#pragma unroll
  for (unsigned i = 0; i < kEach; ++i) {
    const unsigned group = i * kThreads + threadIdx.x;
    keys[i] = group < plan.groups ? search.sample[group] : 0;
  }
  Bracket bracket = {0, FloatBits<T>::kMagnitude, 0};  // its rank: the groups above it
#pragma unroll 1
  for (unsigned round = 0; round < 2; ++round) {
    unsigned* const bins = empty_bins();
    const Keys<T> inside = bracket.keys<T>();
    const unsigned shift = bracket.shift();
#pragma unroll
    for (unsigned i = 0; i < kEach; ++i) {
      if (i * kThreads + threadIdx.x < plan.groups && inside.has(keys[i])) {
        atomicAdd(&bins[(keys[i] - inside.first) >> shift], 1u);
      }
    }
    __syncthreads();
    const Histogram<unsigned> histogram(bins);
    Bracket next = bracket;
    if (plan.lower > 0) next.first = histogram.narrowed(bracket, plan.lower - bracket.rank).first;
    if (plan.upper > 0) {
      const Bracket bin = histogram.narrowed(bracket, plan.upper - bracket.rank);
      next = {next.first, bin.last, plan.upper - bin.rank};
    }
    bracket = next;
  }
  // Zeros are never candidates, since they may be most entries. What is not finite always is one.
  if (bracket.first > FloatBits<T>::kInfinity) bracket.first = FloatBits<T>::kInfinity;
  if (bracket.first < plan.least) bracket.first = plan.least;
  return {bracket.first, bracket.last < bracket.first ? bracket.first : bracket.last, 0};
}

// ---- the pass over the vector ------------------------------------------------------------------

// Blocks on a multiprocessor, with which no register spills. Some kernels need more than others.
template <class T, bool kNeedsMore = false>
constexpr unsigned kResident = (sizeof(T) == 4 ? 4 : 3) - kNeedsMore;

template <class T, class Table, bool kAdds>
constexpr unsigned kCollecting = kResident<T, kAdds || !std::is_same_v<Table, Search<T>>>;

template <class T, class Table, bool kAdds>
__global__ void __launch_bounds__(kThreads, kCollecting<T, Table, kAdds>)
    collect_kernel(Table table) {
  const auto& search = table.mine();
  if (const unsigned number = grid_thread() / kWarp; search.has_span(number)) {
    prefetch_span(search.gradient, search.span(number), 2 * kTile<T>);  // during the bracket
  }
  await_previous_kernel();
  const Bracket bracket = first_bracket<T>(search);
  if (grid_thread() == 0) search.state->brackets[0] = bracket;
  unsigned* const bins = empty_bins();
  const Keys<T> inside = bracket.keys<T>();
  const unsigned shift = bracket.shift(), pool = search.plan.pool;
  unsigned nonfinite = 0, above = 0, candidates = 0;
  for (unsigned number = grid_thread() / kWarp; search.has_span(number);
       number += grid_threads() / kWarp) {
    const std::size_t start = std::size_t{number} * pool;
    const auto collect = [&](bool is_there, unsigned i, unsigned place, T x) {
      if (!is_there) return;
      const Key<T> key = key_of(x);
      nonfinite += key >= FloatBits<T>::kInfinity;
      above += key > inside.last;
      if (key <= inside.last) atomicAdd(&bins[(key - inside.first) >> shift], 1u);
      if (i >= pool) return;
      search.places[start + i] = static_cast<std::uint16_t>(place);
      search.values[start + i] = x;
    };
    const unsigned count =
        read_span<kAdds>(search, search.span(number), keys_from<T>(inside.first), collect);
    if (lane_number() == 0) search.candidates[number] = count, candidates += count;
  }
  add_bins(search.bins);
  if (nonfinite > 0) atomicAdd(&search.state->nonfinite, Count{nonfinite});
  const Count both = block_sum(Count{above} << 32 | candidates);
  if (threadIdx.x > 0 || both == 0) return;
  atomicAdd(&search.state->above, both >> 32);
  atomicAdd(&search.state->candidates, both & 0xffffffff);
}

// ---- the cut -----------------------------------------------------------------------------------

// The bracket after so many histograms. All threads of a block must call it.
template <class T>
__device__ __forceinline__ Bracket bracket_after(const Search<T>& search, unsigned histograms) {
  const State& state = *search.state;
  Bracket bracket = state.brackets[histograms - 1];
  const Count above = state.above, candidates = state.candidates;
  const Histogram<Count> histogram(search.bins + (histograms - 1) * kBins);
  if (histograms == 1) {
    if (above >= search.k) return {bracket.last + 1, FloatBits<T>::kMagnitude, search.k};
    if (candidates < search.k) return {0, bracket.first - 1, search.k - candidates};
    bracket.rank = search.k - above;
  }
  return bracket.is_one_key() ? bracket : histogram.narrowed(bracket, bracket.rank);
}

// Visit the entries of a span that have one of the keys, and perhaps others; see read_span.
template <bool kPlaces, class T, class S, class Visit>
__device__ __forceinline__ void revisit(const S& search, unsigned number, Keys<T> keys,
                                        Visit visit) {
  const unsigned count = search.candidates[number];
  if (count > search.plan.pool || keys.first < search.state->brackets[0].first) {
    // With pools, too few warps read the vector to hide the latency of memory.
    read_span<false>(search, search.span(number), keys, visit, search.plan.pool > 0 ? 4 : 0);
  } else {
    const std::size_t start = std::size_t{number} * search.plan.pool;
    if (count > kWarp * 8) {
      prefetch(search.values + start, count * sizeof(T));
      if (kPlaces) prefetch(search.places + start, count * sizeof(std::uint16_t));
    }
    read_list(search.values + start, kPlaces ? search.places + start : nullptr, count, visit);
  }
}

// Make one more histogram, unless the cut is known.
template <class T, class Table>
__global__ void __launch_bounds__(kThreads, kResident<T>)
    narrow_kernel(Table table, unsigned histograms) {
  await_previous_kernel();
  const auto& search = table.mine();
  if (search.k == 0) return;
  const Bracket bracket = bracket_after<T>(search, histograms);
  if (grid_thread() == 0) search.state->brackets[histograms] = bracket;
  if (bracket.is_one_key()) return;
  unsigned* const bins = empty_bins();
  const Keys<T> inside = bracket.keys<T>();
  const unsigned shift = bracket.shift();
  for (unsigned number = grid_thread() / kWarp; search.has_span(number);
       number += grid_threads() / kWarp) {
    revisit<false>(search, number, inside, [&](bool is_there, unsigned, unsigned, T x) {
      const Key<T> key = key_of(x);
      if (is_there && inside.has(key)) atomicAdd(&bins[(key - inside.first) >> shift], 1u);
    });
  }
  add_bins(search.bins + histograms * kBins);
}

// ---- the selected entries ----------------------------------------------------------------------

template <class T, class S>
__device__ __forceinline__ Tally tally_of(const S& search, unsigned number, Key<T> cut) {
  unsigned both = 0;  // a span has fewer than 2^16 entries
  revisit<false>(search, number, keys_from<T>(cut > 0 ? cut : 1),
                 [&](bool is_there, unsigned, unsigned, T x) {
                   const Key<T> key = key_of(x);
                   if (is_there && key >= cut) both += key > cut ? 1 : 1u << 16;
                 });
  both = warp_sum(both);
  const unsigned above = both & 0xffff;
  return {above, cut > 0 ? both >> 16 : search.span(number).size - above};
}

// Without histograms, the first bracket is the cut, and all that tie with it win.
template <class T, class Table>
__global__ void __launch_bounds__(kThreads, kResident<T>)
    count_kernel(Table table, unsigned histograms) {
  await_previous_kernel();
  const auto& search = table.mine();
  if (search.k == 0) return;
  const Bracket cut = histograms > 0 ? bracket_after<T>(search, histograms)
                                     : Bracket{search.plan.least, search.plan.least, search.k};
  if (grid_thread() == 0) search.state->cut = cut;
  if (!cut.is_one_key()) return;
  for (unsigned block = blockIdx.x; search.has_span(block * kWarps); block += gridDim.x) {
    const unsigned number = block * kWarps + warp_number();
    Tally own = {0, 0};
    if (search.has_span(number)) own = tally_of<T>(search, number, static_cast<Key<T>>(cut.first));
    if (lane_number() == 0) search.tallies[number] = own;
    const Count both = block_sum(lane_number() == 0 ? Count{own.tied} << 32 | own.above : 0);
    if (threadIdx.x > 0) continue;
    search.totals[block] = {static_cast<unsigned>(both), static_cast<unsigned>(both >> 32)};
  }
}

// Write the selected entries of a span from `to` on; of those that tie, the first `ties`.
template <class T, class S>
__device__ __forceinline__ void write_span(const S& search, unsigned number, Key<T> cut, Count to,
                                           unsigned ties) {
  const std::size_t first = search.span(number).first;
  unsigned tied = 0;
  const auto write = [&](bool is_there, unsigned, unsigned place, T x) {
    const Key<T> key = key_of(x);
    bool wins = is_there && key > cut;
    if (ties > 0) {
      const unsigned alike = __ballot_sync(kAllLanes, is_there && key == cut);
      wins |= is_there && key == cut && tied + __popc(alike & lanes_below()) < ties;
      tied += __popc(alike);
    }
    const unsigned winners = __ballot_sync(kAllLanes, wins);
    if (wins) search.take(to + __popc(winners & lanes_below()), first + place, x);
    to += __popc(winners);
  };
  revisit<true>(search, number, keys_from<T>(ties > 0 ? cut : cut + 1), write);
}

// `outcome` may be null, or in pinned memory.
template <class T, class Table>
__global__ void __launch_bounds__(kThreads, kResident<T, true>)
    write_kernel(Table table, Outcome* outcome) {
  await_previous_kernel();
  const auto& search = table.mine();
  const Bracket cut = search.state->cut;
  if (grid_thread() == 0 && outcome) *outcome = {search.state->nonfinite, cut.is_one_key()};
  if (search.k == 0 || !cut.is_one_key()) return;
  const Count places = search.kDropsZeros && cut.first == 0 ? 0 : cut.rank;  // for ties
  Count above = 0, tied = 0;  // in the spans before those of the block
  for (unsigned block = blockIdx.x, counted = 0; search.has_span(block * kWarps);
       counted = block, block += gridDim.x) {
    const unsigned number = block * kWarps + warp_number();
    const Tally own = search.tallies[number];
    Tally near = {0, 0};
    if (lane_number() < warp_number()) near = search.tallies[block * kWarps + lane_number()];
    Count both = 0;
    for (unsigned i = counted + threadIdx.x; i < block; i += kThreads) {
      both += Count{search.totals[i].tied} << 32 | search.totals[i].above;
    }
    both = block_sum(both);
    above += both & 0xffffffff, tied += both >> 32;
    const Count ties_before = tied + warp_sum(near.tied);
    const Count taken = ties_before < places ? ties_before : places;
    const auto ties = static_cast<unsigned>(places - taken < own.tied ? places - taken : own.tied);
    const Count to = above + warp_sum(near.above) + taken;
    if (own.above + ties > 0) write_span<T>(search, number, cut.keys<T>().first, to, ties);
  }
}

}  // namespace paropt::cuda::topk_kernels
