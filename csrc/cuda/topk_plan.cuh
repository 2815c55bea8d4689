// The host's side of topk_kernels.cuh: the sizes of a search, and its launches.
#pragma once

#include <cmath>

#include "cuda/topk_kernels.cuh"

namespace paropt::cuda::topk_kernels {

constexpr std::size_t kMinSampled = 32768;  // a shorter vector is as quickly searched whole
constexpr double kSigmas = 4.5;             // of the bracket, on either side
// From this density on, a pool would cost more memory traffic than it saves.
constexpr double kMaxPooled = 0.2;

// Every warp that the GPU can run gets a few spans: few, since each costs the later kernels the
// latency of memory, and several, since the candidates of a gradient are spread unevenly.
template <class T>
unsigned span_for(std::size_t n, std::size_t rows) {
  constexpr std::size_t kUsual = 8192, kLongest = 32768, kMostEach = 4;
  const std::size_t warps = ceil_div(multiprocessors() * kResident<T> * kWarps, rows);
  const std::size_t each = std::clamp<std::size_t>(ceil_div(n, warps * kUsual), 1, kMostEach);
  const std::size_t tiles = std::max<std::size_t>(ceil_div(n, warps * each * kTile<T>), 1);
  return static_cast<unsigned>(std::min(tiles * kTile<T>, kLongest));
}

// The plan that finds the entries from a key on, and keeps none.
template <class T>
Plan plan_from(Count key, std::size_t n, std::size_t rows = 1) {
  return {span_for<T>(n, rows), 0, 0, 0, 0, 0, key};
}

// For any data, the number of groups that reach the cut is binomial. Its relative spread is least
// if about half of them do.
template <class T>
Plan plan_for(std::size_t n, std::size_t k, std::size_t rows = 1) {
  Plan plan = plan_from<T>(k > 0 ? 1 : FloatBits<T>::kInfinity, n, rows);
  if (k == 0 || n < kMinSampled) return plan;
  const double density = static_cast<double>(k) / static_cast<double>(n);
  plan.groups = static_cast<unsigned>(std::min<std::size_t>(n / 256, kMaxGroups));
  const double affordable = std::clamp(static_cast<double>(n / 128 / plan.groups), 16.0, 128.0);
  plan.draws = static_cast<unsigned>(std::clamp(0.7 / density, 1.0, affordable));
  const double chance = 1 - std::pow(1 - density, plan.draws), mean = plan.groups * chance;
  const double margin = kSigmas * std::sqrt(mean * (1 - chance)) + 4;
  plan.upper = static_cast<unsigned>(std::max(mean - margin, 0.0));
  plan.lower = mean + margin < plan.groups ? static_cast<unsigned>(mean + margin) : 0;
  if (density >= kMaxPooled) return plan;
  const double share =
      1 - std::pow(1 - std::min((mean + margin) / plan.groups, 1.0), 1.0 / plan.draws);
  const auto room = static_cast<std::size_t>(plan.span * std::clamp(12 * share, 1.0 / 16, 0.25));
  plan.pool = static_cast<unsigned>(ceil_div(room, kWarp) * kWarp);
  return plan;
}

// The histograms that will probably find the cut. Two ends of a large sample leave about 20 bits
// of a float open, and fewer than 11 of a 16-bit one.
template <class T>
unsigned likely_histograms(const Plan& plan) {
  const bool is_narrow = plan.upper > 0 && plan.lower > 0 && plan.groups == kMaxGroups;
  return kRounds<T> - (is_narrow && sizeof(T) < 8);
}

template <class T>
Room<T> room_in(Arena& arena, const Plan& plan, std::size_t n, std::size_t rows = 1) {
  const std::size_t blocks = ceil_div(n, plan.span * kWarps), spans = blocks * kWarps;
  const std::size_t pooled = ceil_div(n, plan.span) * plan.pool;
  return {plan,
          arena.take<State>(rows, 1),
          arena.take<Count>(rows, (kRounds<T> + 1) * kBins),
          arena.take<Key<T>>(rows, plan.groups),
          arena.take<unsigned>(rows, spans),
          arena.take<Tally>(rows, spans),
          arena.take<Tally>(rows, blocks),
          arena.take<std::uint16_t>(rows, pooled),
          arena.take<T>(rows, pooled)};
}

// Launches the stages for a Search, or for a Table with this room.
template <class T, class Table>
struct Stages {
  const Table& table;
  const Room<T>& room;
  std::size_t rows;
  cudaStream_t stream;

  // It makes the first histogram.
  void collect(bool adds) const {
    const std::size_t blocks = std::max<std::size_t>(room.plan.groups / kWarps, 4);
    launch(sample_kernel<T, Table>, grid_for(blocks, rows), stream, table);
    adds ? pass<true>() : pass<false>();
  }

  template <bool kAdds>
  void pass() const {
    launch_early(collect_kernel<T, Table, kAdds>, grid(kCollecting<T, Table, kAdds>), stream,
                 table);
  }

  // Make the histograms from number `made` to `histograms`, and then write the selected entries.
  void finish(unsigned made, unsigned histograms, Outcome* outcome) const {
    for (; made < histograms; ++made)
      launch_early(narrow_kernel<T, Table>, grid(), stream, table, made);
    launch_early(count_kernel<T, Table>, grid(), stream, table, histograms);
    launch_early(write_kernel<T, Table>, grid(kResident<T, true>), stream, table, outcome);
  }

  dim3 grid(unsigned resident = kResident<T>) const {
    return grid_for(room.totals.each, rows, resident);
  }
};

}  // namespace paropt::cuda::topk_kernels
