// The contract is in tracked_step.hpp.
#include "tracked_step.hpp"

#include "kernels/quantization/few_bits.hpp"

namespace paropt::gossip {

using few_bits::kRow;

std::size_t TrackedPlan::message_bytes(std::size_t entries) const {
  if (state.bits == 0) return 2 * entries * state.item;
  return 2 * ceil_div(entries, kRow) * few_bits::record_bytes(state.bits);
}

void take_tracked_step(Lane& lane, const WaitTable& board, TrackedPlan& plan, Factors factors,
                       const Pieces* gradient, const Pieces& result) {
  const Tracking& state = plan.state;
  const std::size_t limit = segment_limit(lane, plan.neighborhood, state.n * state.item);
  // A message stands for two vectors, and more of them must stay in the cache.
  const std::size_t length = std::max(kRow, limit / (2 * state.item) / kRow * kRow);
  const Partition parts(state.n, length, plan.kernels->threads(state.n));
  const std::size_t count = parts.count(), stride = plan.message_bytes(length);
  const std::size_t total = plan.message_bytes(state.n) + kTrailerBytes;
  const auto run = [&](std::size_t t, const Pieces* received) {
    const auto [first, n] = parts.group(t);
    plan.kernels->track({state, factors, gradient, received, !received, first, first + n});
  };
  std::vector<char*> incoming;
  for (std::size_t j = 1; j < state.members.size(); ++j) {
    incoming.push_back(reinterpret_cast<char*>(state.members[j].message));
  }
  const auto produce = [&](std::size_t t) {
    if (parts.begins_group(t)) run(t, nullptr);
  };
  const auto consume = [&](std::size_t t, const Arrivals& arrivals) {
    const std::size_t at = t * stride, bytes = t + 1 < count ? stride : total - at;
    for (std::size_t j = 0; j < arrivals.size(); ++j) {
      if (arrivals[j] != incoming[j] + at) std::memcpy(incoming[j] + at, arrivals[j], bytes);
    }
    if (parts.ends_group(t)) run(t, &result);
  };
  const Pieces message(state.members[0].message, total);
  const Segments segments{message, stride, count, incoming.data(), produce, consume, parts.ahead()};
  run_pipeline(lane, board, plan.neighborhood, segments, plan.workspace);
}

}  // namespace paropt::gossip
