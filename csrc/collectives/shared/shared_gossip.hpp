// The neighbor exchange of neighbor_exchange.hpp through shared memory, with the same bits.
//
// In each round a rank copies a segment to one of two slots of its scratch memory, from which its
// targets mix it. Unlike the other collectives of a group it publishes no record, so a rank waits
// for its neighbors only.
#pragma once

#include "collectives/algorithms/neighbor_exchange.hpp"
#include "shared_group.hpp"

namespace paropt {

// `call` counts these exchanges from 1 on, and is the same on all ranks. Throws InStep
// if a source has passed another n, T or topology, and TimedOut.
template <class T>
void shared_gossip(SharedGroup& group, std::uint64_t call, const T* in, T* out, std::size_t n,
                   const Neighborhood& neighborhood) {
  constexpr std::size_t kHeader = 64, kCachedSlot = 256 * 1024;
  const bool cached = group.own_core() && !group.has_long_rounds(n * sizeof(T));
  const std::size_t length =
      (cached ? kCachedSlot : group.scratch_bytes() / 2 - kHeader) / sizeof(T);
  const std::size_t rounds = std::max<std::size_t>(1, ceil_div(n, length));
  const std::uint64_t first = call << 24, last = first + (1 << 24) - 1;  // values of the flags
  const std::uint64_t asked = n << 24 | neighborhood.shared << 8 | sizeof(T);
  const auto header = [&](int rank) {
    return reinterpret_cast<std::uint8_t*>(group.scratch(rank));
  };
  const auto slot = [&](int rank, std::size_t round) {
    return reinterpret_cast<T*>(header(rank) + kHeader) + round % 2 * length;
  };
  const auto await_targets = [&](std::size_t round) {
    for (const int target : neighborhood.targets) group.await(Flag::mixed, target, first + round);
  };
  store(header(group.rank()), asked);
  std::uint64_t found = asked;
  for (std::size_t round = 0; round < rounds; ++round) {
    const std::size_t at = round * length, count = std::min(length, n - at);
    if (round >= 2) await_targets(round - 2);
    group.offer(slot(group.rank(), round), in + at, count * sizeof(T));
    group.signal(Flag::offered, first + round);
    for (const int source : neighborhood.sources) {
      if (found != asked) break;
      group.await(Flag::offered, source, first + round);
      found = load<std::uint64_t>(header(source));
    }
    const auto of_source = [&](std::size_t j) { return slot(neighborhood.sources[j], round); };
    if (found == asked) mix(group.threads(), neighborhood, in + at, out + at, count, of_source);
    // After a mismatch the sources may go on, and the targets are still served.
    group.signal(Flag::mixed, found == asked ? first + round : last);
  }
  await_targets(rounds - 1);  // the next collective may use the scratch memory
  if (found == asked) return;
  throw InStep("a buffer of " + std::to_string(found >> 24) + " elements arrived where " +
               std::to_string(n) +
               " were expected; all ranks must pass the same size, dtype and topology");
}

}  // namespace paropt
