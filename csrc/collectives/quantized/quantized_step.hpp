// A whole step of a quantized mean among the peers of one share, which is a single segment.
//
// paropt_hpc/exchange/quantized/pipeline.py has the same schedule in Python. Both send the same
// messages, so the ranks may take either way in the same step.
#pragma once

#include "kernels/quantization/step_passes.hpp"

namespace paropt::quantized {

struct Bytes {
  std::uint8_t* data;
  std::size_t size;
};

// swap(outgoing, incoming) gets two functions from a peer to its Bytes. Returns what decode() does.
template <class Step, class Swap>
double take_step(const Step& step, const Passes<Step>& passes, const Swap& swap) {
  constexpr Group kWhole = {0, 1};
  const Layout& layout = step.layout;
  const std::size_t record = step.record_bytes();
  const auto range_in = [&](std::uint8_t* message) {
    return [&layout, record, message](std::size_t peer) {
      const Rows range = layout.range(peer);
      return Bytes{message + range.first * record, range.count * record};
    };
  };
  const std::size_t owned_bytes = layout.range(layout.position).count * record;
  const auto arrived = [&](std::size_t peer) {
    return Bytes{step.buffers.arrived + peer * owned_bytes, owned_bytes};
  };
  passes.encode(step, kWhole);
  if (!layout.has_owners()) {
    swap([&](std::size_t) { return arrived(layout.position); }, arrived);
    return passes.decode(step, kWhole);
  }
  swap(range_in(step.buffers.sent), arrived);
  passes.combine(step, kWhole);
  const auto results = range_in(step.buffers.result);
  swap([&](std::size_t) { return results(layout.position); }, results);
  return passes.decode(step, kWhole);
}

}  // namespace paropt::quantized
