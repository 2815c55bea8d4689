// Neighbour exchange: the step of gossip. Each rank mixes its buffer with those of a few others,
//
//   out = own_weight * in + sum over sources s of weights[s] * (the buffer of s),
//
// as D-PSGD does (X. Lian et al., "Can decentralized algorithms outperform centralized
// algorithms?", NeurIPS 2017). The buffer is sent in segments of equal length, the last one
// shorter. Several are in flight, so that one is mixed in while the next ones arrive.
#pragma once

#include <mpi.h>

#include <cstddef>
#include <vector>

#include "collectives/transport/channel.hpp"
#include "threaded_sums.hpp"

namespace paropt {

// The neighbours of one rank in a step. Both ranks of an edge must list it.
struct Neighborhood {
  std::vector<int> targets;  // receive this rank's buffer
  std::vector<int> sources;  // in the order in which their buffers are added
  std::vector<double> weights;
  double own_weight;
  // The same on all ranks: the bytes of a message at most, and a checksum of all edges if shared
  // memory is used, else 0.
  std::size_t segment_bytes = 0;
  std::uint16_t shared = 0;
};

// The bytes that mixing so many reads and writes.
inline std::size_t touched_by_mix(const Neighborhood& neighborhood, std::size_t bytes) {
  return 3 * neighborhood.sources.size() * bytes;
}

// The arithmetic for one segment; of_source(j) is that of the j-th source.
template <class T, class Source>
void mix(ThreadedWork& work, const Neighborhood& neighborhood, const T* in, T* out, std::size_t n,
         const Source& of_source) {
  work.add(n * sizeof(T), [=, &neighborhood](Range part) {
    const std::size_t at = part.begin / sizeof(T), count = part.bytes / sizeof(T);
    const T own = static_cast<T>(neighborhood.own_weight);
    if (neighborhood.sources.empty())
      std::transform(in + at, in + at + count, out + at, [=](T x) { return own * x; });
    for (std::size_t j = 0; j < neighborhood.sources.size(); ++j) {
      const T weight = static_cast<T>(neighborhood.weights[j]);
      const T* const so_far = (j == 0 ? in : out) + at;
      weighted_sum<T>(out + at, j == 0 ? own : 1, so_far, weight, of_source(j) + at, count);
    }
  });
}

template <class T, class Source>
void mix(const ThreadLimits& threads, const Neighborhood& neighborhood, const T* in, T* out,
         std::size_t n, const Source& of_source) {
  threads.divide(touched_by_mix(neighborhood, n * sizeof(T)),
                 [&](ThreadedWork& work) { mix(work, neighborhood, in, out, n, of_source); });
}

// Mix in[0..n) into out[0..n), which may be the same memory but not overlap otherwise.
//
// Collective among neighbours, which pass the same n. Weights are converted to T, float or double;
// every product is rounded before it is added. Throws as Transfer::wait does; `out` is then
// undefined.
template <class T>
void neighbor_exchange(Channel& channel, const T* in, T* out, std::size_t n,
                       const Neighborhood& neighborhood);

}  // namespace paropt
