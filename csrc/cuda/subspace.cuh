// Sums and orthonormal bases in the order of kernels/low_rank/subspace.hpp, for a block of threads.
//
// A team is half a warp, with one thread for each of the lanes in which the CPU sums a row.
#pragma once

#include "cuda/warp.cuh"
#include "kernels/low_rank/low_rank_format.hpp"

namespace paropt::cuda::low_rank_kernels {

constexpr unsigned kTeam = subspace::kLanes, kTeams = kThreads / kTeam;
constexpr unsigned kMaxRank = 32;  // of both sides of a matrix together

__device__ __forceinline__ unsigned team_number() { return threadIdx.x / kTeam; }
__device__ __forceinline__ unsigned team_lane() { return threadIdx.x % kTeam; }
__device__ __forceinline__ unsigned at_most(unsigned a, unsigned b) { return a < b ? a : b; }

// Call use(i, fetch(i)) for i = first, first + step and so on below n, in this order. It fetches
// several at once: few threads work on these sums, and each would wait for memory at every term.
template <unsigned kAtOnce, class Fetch, class Use>
__device__ __forceinline__ void in_batches(unsigned first, unsigned step, unsigned n, Fetch fetch,
                                           Use use) {
#pragma unroll 1
  for (; first < n; first += kAtOnce * step) {
    decltype(fetch(0u)) items[kAtOnce];
#pragma unroll
    for (unsigned j = 0; j < kAtOnce; ++j)
      items[j] = fetch(first + j * step < n ? first + j * step : first);
#pragma unroll
    for (unsigned j = 0; j < kAtOnce; ++j) {
      if (first + j * step < n) use(first + j * step, items[j]);
    }
  }
}

// Combine the values of a team by halves, as subspace::fold_lanes does; all get the result.
template <class T, class Combine>
__device__ __forceinline__ T team_fold(T x, Combine combine) {
  const unsigned team = 0xffffu << (lane_number() & kTeam);
  for (unsigned by = kTeam / 2; by > 0; by /= 2) x = combine(x, __shfl_xor_sync(team, x, by));
  return x;
}

// The sum of term(j) for j < n, by a team.
template <class T = float, unsigned kAtOnce = 4, class Term>
__device__ __forceinline__ T team_total(unsigned n, Term term) {
  T lane = 0;
  in_batches<kAtOnce>(team_lane(), kTeam, n, term, [&](unsigned, T x) { lane += x; });
  return team_fold(lane, [](T a, T b) { return a + b; });
}

// The same by a block, whose other teams only fetch terms. It begins and ends with a barrier.
template <class Term>
__device__ __forceinline__ float block_total(unsigned n, Term term) {
  constexpr unsigned kBatch = 4096;
  __shared__ float terms[kBatch], result;
  float lane = 0;
  for (unsigned first = 0; first < n; first += kBatch) {
    const unsigned count = at_most(kBatch, n - first);
    __syncthreads();
    in_batches<8>(
        threadIdx.x, kThreads, count, [&](unsigned j) { return term(first + j); },
        [&](unsigned j, float x) { terms[j] = x; });
    __syncthreads();
    if (team_number() > 0) continue;
#pragma unroll 16
    for (unsigned j = team_lane(); j < count; j += kTeam) lane += terms[j];
  }
  lane = team_fold(lane, [](float a, float b) { return a + b; });
  if (threadIdx.x == 0) result = lane;
  __syncthreads();
  return result;
}

__device__ __forceinline__ float total_of(const float* x, unsigned n) {
  return block_total(n, [=](unsigned j) { return x[j]; });
}

constexpr unsigned kDoubles = 16;  // that a thread fetches at once

// Set x[j] = entry(j) by a team. In all that follows, a thread touches only its own entries.
template <class T, class Entry>
__device__ __forceinline__ void team_assign(T* x, unsigned n, Entry entry) {
  in_batches<kDoubles>(team_lane(), kTeam, n, entry, [=](unsigned j, T y) { x[j] = y; });
}

__device__ __forceinline__ void reflect(double* x, const double* normal, double weight,
                                        unsigned n) {
  const double factor =
      team_total<double, kDoubles>(n, [=](unsigned j) { return x[j] * normal[j]; }) * weight;
  team_assign(x, n, [=](unsigned j) { return x[j] - factor * normal[j]; });
}

struct Reflection {
  double weight, sign;
};

// Turn row k into the normal of its Householder reflection, by a team.
__device__ __forceinline__ void make_normal(double* x, unsigned k, unsigned n, Reflection& out) {
  for (unsigned j = team_lane(); j < k; j += kTeam) x[j] = 0;
  const double norm =
      sqrt(team_total<double, kDoubles>(n, [=](unsigned j) { return x[j] * x[j]; }));
  if (team_lane() != k % kTeam) return;
  out.sign = x[k] < 0 ? -1 : 1;
  x[k] += out.sign * norm;
  out.weight = norm > 0 ? 1 / (norm * fabs(x[k])) : 0;
}

// Row k belongs to the team k % kTeams throughout. `scratch` has 2 * rank * n entries.
__device__ __forceinline__ void orthonormalize(const float* rows, unsigned rank, unsigned n,
                                               double* scratch, float* basis) {
  __shared__ Reflection reflections[kMaxRank];
  for (unsigned k = team_number(); k < rank; k += kTeams) {
    team_assign(scratch + k * n, n, [=](unsigned j) { return rows[k * n + j]; });
  }
  for (unsigned k = 0; k < rank; ++k) {
    if (k % kTeams == team_number()) make_normal(scratch + k * n, k, n, reflections[k]);
    __syncthreads();
    for (unsigned later = team_number(); later < rank; later += kTeams) {
      if (later > k) reflect(scratch + later * n, scratch + k * n, reflections[k].weight, n);
    }
  }
  for (unsigned k = team_number(); k < rank; k += kTeams) {
    double* const direction = scratch + (rank + k) * n;
    for (unsigned j = team_lane(); j < n; j += kTeam)
      direction[j] = j == k ? -reflections[k].sign : 0;
    for (unsigned before = k + 1; before-- > 0;) {
      reflect(direction, scratch + before * n, reflections[before].weight, n);
    }
    team_assign(basis + k * n, n, [=](unsigned j) { return static_cast<float>(direction[j]); });
  }
}

}  // namespace paropt::cuda::low_rank_kernels
