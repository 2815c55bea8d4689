// The contract is in neighbor_exchange.hpp.
#include "neighbor_exchange.hpp"

#include <algorithm>

namespace paropt {

template <class T>
void neighbor_exchange(Channel& channel, const T* in, T* out, std::size_t n,
                       const Neighborhood& neighborhood) {
  const int tag = channel.tags.neighbors;
  constexpr std::size_t kMaxScratch = 8 * 1024 * 1024;
  const std::vector<int>&sources = neighborhood.sources, &targets = neighborhood.targets;
  const std::size_t limit = std::min(neighborhood.segment_bytes, channel.segment(sizeof(T)));
  const std::size_t stride = std::max<std::size_t>(1, std::min(n, limit / sizeof(T)));
  const std::size_t items = ceil_div(n, stride), edges = sources.size() + targets.size();
  const std::size_t row = sources.size() * stride * sizeof(T);
  const std::size_t window = std::min(
      {items, window_for(stride * sizeof(T)), std::max<std::size_t>(2, kMaxScratch / (row + 1))});
  T* const scratch = reinterpret_cast<T*>(channel.scratch(window * row));
  std::vector<Transfer> transfers(window * edges);
  const auto length = [&](std::size_t t) { return std::min(stride, n - t * stride); };
  const auto slot = [&](std::size_t t, std::size_t j) {
    return scratch + (t % window * sources.size() + j) * stride;
  };
  for (std::size_t t = 0, next = 0; t < items; ++t) {
    for (; next < std::min(items, t + window); ++next) {
      Transfer* transfer = transfers.data() + next % window * edges;
      const std::size_t bytes = length(next) * sizeof(T);
      for (const int target : targets) {
        transfer++->send(channel.comm, target, tag, in + next * stride, bytes);
      }
      for (std::size_t j = 0; j < sources.size(); ++j) {
        transfer++->receive(channel.comm, sources[j], tag, slot(next, j), bytes);
      }
    }
    // The sends too: mixing in place overwrites the memory that they read.
    for (std::size_t j = edges; j-- > 0;) transfers[t % window * edges + j].wait(channel.waiting);
    mix(channel.threads, neighborhood, in + t * stride, out + t * stride, length(t),
        [&](std::size_t j) { return slot(t, j); });
  }
  counts().rounds += 1;
}

template void neighbor_exchange(Channel&, const float*, float*, std::size_t, const Neighborhood&);
template void neighbor_exchange(Channel&, const double*, double*, std::size_t, const Neighborhood&);

}  // namespace paropt
