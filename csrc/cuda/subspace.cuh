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

constexpr unsigned kDoubles = 12;  // entries that a thread fetches at once

// A Householder reflection that a row has yet to undergo: x -= factor * normal. Without a normal it
// changes no bit. In all that follows, a thread touches only its own entries of a row.
struct Pending {
  const double* normal = nullptr;
  double factor = 0;
};

// Reflect a row, clear its first entries, and return its dot product with `next`, or without that
// with itself. A pass waits for memory, so each also serves the next reflection.
__device__ __forceinline__ double advance(double* x, Pending last, const double* next,
                                          unsigned zeros, unsigned n) {
  struct Terms {
    double x, last, next;
  };
  const auto terms = [=](unsigned j) {
    return Terms{x[j], last.normal ? last.normal[j] : 0, next ? next[j] : 0};
  };
  double lane = 0;
  in_batches<kDoubles>(team_lane(), kTeam, n, terms, [&](unsigned j, Terms of) {
    const double reflected = j < zeros ? 0 : of.x - last.factor * of.last;
    x[j] = reflected;
    lane += reflected * (next ? of.next : reflected);
  });
  return team_fold(lane, [](double a, double b) { return a + b; });
}

struct Reflection {
  double weight, sign;
};

// Turn each row into the normal of its reflection. Row k belongs to the team k % kTeams.
__device__ __forceinline__ void make_normals(double* rows, unsigned rank, unsigned n,
                                             Reflection* reflections) {
  __shared__ double factors[2][kMaxRank];  // of the last reflection, and of the next
  for (unsigned k = 0; k < rank; ++k) {
    double* const normal = rows + k * n;
    const auto pending = [&](unsigned row) {
      return k == 0 ? Pending{} : Pending{normal - n, factors[k % 2][row]};
    };
    if (k % kTeams == team_number()) {
      const double norm = sqrt(advance(normal, pending(k), nullptr, k, n));
      if (team_lane() == k % kTeam) {
        const double sign = normal[k] < 0 ? -1 : 1;
        normal[k] += sign * norm;
        reflections[k] = {norm > 0 ? 1 / (norm * fabs(normal[k])) : 0, sign};
      }
    }
    __syncthreads();
    for (unsigned later = team_number(); later < rank; later += kTeams) {
      if (later <= k) continue;
      const double dot = advance(rows + later * n, pending(later), normal, 0, n);
      if (team_lane() == 0) factors[(k + 1) % 2][later] = dot * reflections[k].weight;
    }
    __syncthreads();
  }
}

// `scratch` has 2 * rank * n entries.
__device__ __forceinline__ void orthonormalize(const float* rows, unsigned rank, unsigned n,
                                               double* scratch, float* basis) {
  __shared__ Reflection reflections[kMaxRank];
  in_batches<8>(
      threadIdx.x, kThreads, rank * n, [=](unsigned i) { return rows[i]; },
      [=](unsigned i, float x) { scratch[i] = x; });
  __syncthreads();
  make_normals(scratch, rank, n, reflections);
  for (unsigned k = team_number(); k < rank; k += kTeams) {
    double* const direction = scratch + (rank + k) * n;
    for (unsigned j = team_lane(); j < n; j += kTeam)
      direction[j] = j == k ? -reflections[k].sign : 0;
    Pending last;
    for (unsigned before = k + 1; before-- > 0;) {
      const double* const normal = scratch + before * n;
      last = {normal, advance(direction, last, normal, 0, n) * reflections[before].weight};
    }
    in_batches<kDoubles>(
        team_lane(), kTeam, n,
        [=](unsigned j) { return direction[j] - last.factor * last.normal[j]; },
        [=](unsigned j, double x) { basis[k * n + j] = static_cast<float>(x); });
  }
}

}  // namespace paropt::cuda::low_rank_kernels
