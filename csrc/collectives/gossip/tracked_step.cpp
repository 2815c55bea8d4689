// The contract is in tracked_step.hpp.
#include "tracked_step.hpp"

#include "kernels/quantization/few_bits.hpp"

namespace paropt::gossip {

using few_bits::kRow;

std::size_t TrackedPlan::message_bytes(std::size_t entries) const {
  if (state.bits == 0) return 2 * entries * state.item;
  return 2 * ceil_div(entries, kRow) * few_bits::record_bytes(state.bits);
}

void take_tracked_step(Lane& lane, const Board& board, TrackedPlan& plan, Factors factors,
                       const Pieces* gradient, const Pieces& result) {
  const Tracking& state = plan.state;
  const std::size_t limit = segment_limit(lane, plan.neighborhood, state.n * state.item);
  const std::size_t entry_bytes = state.bits ? state.item : 2 * state.item;
  const std::size_t length = std::max(kRow, limit / entry_bytes / kRow * kRow);
  const std::size_t count = ceil_div(state.n, length), stride = plan.message_bytes(length);
  const std::size_t total = plan.message_bytes(state.n) + kTrailerBytes;
  // A segment is too short for a team of threads, which therefore takes the whole vector at once.
  const bool is_whole = plan.kernels->threads(state.n) > 1;
  const auto run = [&](std::size_t t, const Pieces* received) {
    const std::size_t first = is_whole ? 0 : t * length;
    const std::size_t end = is_whole ? state.n : std::min(state.n, first + length);
    plan.kernels->track({state, factors, gradient, received, received == nullptr, first, end});
  };
  std::vector<char*> incoming;
  for (std::size_t j = 1; j < state.members.size(); ++j) {
    incoming.push_back(reinterpret_cast<char*>(state.members[j].message));
  }
  const auto produce = [&](std::size_t t) {
    if (!is_whole || t == 0) run(t, nullptr);
  };
  const auto consume = [&](std::size_t t, const Arrivals& arrivals) {
    const std::size_t at = t * stride, bytes = t + 1 < count ? stride : total - at;
    for (std::size_t j = 0; j < arrivals.size(); ++j) {
      if (arrivals[j] != incoming[j] + at) std::memcpy(incoming[j] + at, arrivals[j], bytes);
    }
    if (!is_whole || t + 1 == count) run(t, &result);
  };
  const Pieces message(state.members[0].message, total);
  const Segments segments{
      message, stride, count, incoming.data(), produce, consume, is_whole ? count : 2};
  run_pipeline(lane, board, plan.neighborhood, segments, plan.workspace);
}

}  // namespace paropt::gossip
