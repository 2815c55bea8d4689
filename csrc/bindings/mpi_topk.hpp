// The native entry of a step of Top-k; see mpi_call.hpp.
#pragma once

#include "bindings/mpi_call.hpp"
#include "collectives/sparse/topk_step.hpp"

namespace paropt::bindings {
namespace {

// The fields of `Plan` in paropt_hpc/exchange/topk/reducer.py. That is a named tuple, whose
// items cost less to read by position than by name.
struct TopKPlan {
  py::handle kernels;
  py::handle hints;
  py::handle shares;
  py::handle by_nodes;
  py::handle has_owners;
  py::handle borders;
  py::handle mean_squares;
  py::handle block_dots;
  py::handle totals;

  static TopKPlan of(py::handle plan) {
    using Item = py::handle;
    const auto items =
        plan.cast<std::tuple<Item, Item, Item, Item, Item, Item, Item, Item, Item>>();
    return std::apply([](auto... item) { return TopKPlan{item...}; }, items);
  }
};

class TopKCall : public Call {
 public:
  using Call::Call;

  // Returns the entries that were not finite, the bytes sent and received, and the rounds.
  Result step() {
    const auto plan = TopKPlan::of(arguments_[4]);
    const auto kernels =
        py::reinterpret_borrow<py::capsule>(plan.kernels).get_pointer<const SparseKernels>();
    const Array residual(arguments_[2], true), hints(plan.hints, true);
    TopKStep step{};
    step.shares = plan.shares.cast<Bounds>();
    step.by_nodes = plan.by_nodes.cast<bool>();
    step.has_owners = plan.has_owners.cast<bool>();
    const auto dtype = residual.reduced_as(Op::max);  // which excludes complex numbers
    if (!dtype || !is_wide_float(*dtype)) return {};
    const std::size_t local = step.by_nodes ? lane_.nodes().own().local : 0;
    const std::size_t own =
        local + 1 < step.shares.size() ? step.shares[local + 1] - step.shares[local] : 0;
    if (residual.bytes != own * residual.item) return {};
    const std::size_t n = step.shares.back();
    step.sums = arguments_[5] == Py_True;
    const Vector gradient(arguments_[0], false), mean(arguments_[1], true);
    if (!fits(gradient, residual, step.sums ? n : own) || !fits(mean, residual, n)) return {};
    step.gradient = gradient.pieces(), step.mean = mean.pieces();
    step.residual = residual.data, step.item = residual.item;
    step.hints = reinterpret_cast<Hint*>(hints.data);
    const Array borders(plan.borders, false), squares(plan.mean_squares, true);
    step.borders = reinterpret_cast<const std::uint64_t*>(borders.data);
    step.borders_end = step.borders + borders.bytes / sizeof(std::uint64_t);
    step.mean_squares = reinterpret_cast<double*>(squares.data);
    const Array dots(plan.block_dots, true);
    step.block_dots = dots.bytes ? reinterpret_cast<DotProducts*>(dots.data) : nullptr;
    const Array totals(plan.totals, true);
    step.totals = reinterpret_cast<TopKTotals*>(totals.data);
    read_rules(py::reinterpret_borrow<py::tuple>(arguments_[3]), step);
    return run_step(*kernels, step);
  }

 private:
  // The rules of the stages share their seed.
  static void read_rules(const py::tuple& rules, TopKStep& step) {
    using Rule = std::tuple<double, double, int, std::uint64_t, double, double>;
    for (std::size_t stage = 0; stage < kTopKStages; ++stage) {
      const auto [density, overshoot, type, seed, push, weight] = rules[stage].cast<Rule>();
      step.rules[stage] = {density, overshoot, static_cast<ValueType>(type), push, weight};
      step.seed = seed;
    }
  }

  static bool fits(const Vector& vector, const Array& residual, std::size_t n) {
    return vector.is_like(residual) && vector.array.is_apart_from(residual) &&
           vector.bytes() == n * residual.item;
  }

  Result run_step(const SparseKernels& kernels, const TopKStep& step) {
    LaneTransport& transport = endpoint_.frames;
    LaneTransport::Usage& usage = transport.usage = {};
    std::size_t nonfinite = 0;
    Description described{Operation::sparse_allreduce, "the sparse all-reduce"};
    run(described, [&](Lane& lane) {
      const Counts before = counts();
      nonfinite = topk_step(lane, transport, kernels, endpoint_.sparse_workspace, step);
      if (step.by_nodes) {  // what stays in a node is no traffic
        usage.sent = counts().sent - before.sent;
        usage.received = counts().received - before.received;
      }
      described.least = {usage.sent, usage.received};
      described.operation = Operation::allgather_bytes;
    });
    return py::make_tuple(nonfinite, usage.sent, usage.received, usage.rounds);
  }
};

}  // namespace
}  // namespace paropt::bindings
