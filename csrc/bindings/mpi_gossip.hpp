// The native entry of a step of gossip; see mpi_call.hpp.
#pragma once

#include "bindings/mpi_call.hpp"
#include "collectives/gossip/gossip_step.hpp"

namespace paropt::bindings {
namespace {

struct GossipPlan : gossip::Plan {
  py::object layout;  // owns the arrays
  Dtype dtype;
  std::size_t calls;  // as which the traffic counts a step
};

constexpr char kGossipPlanName[] = "paropt_hpc._mpi.gossip_plan";

std::vector<char*> buffers_of(py::handle arrays, std::size_t bytes) {
  std::vector<char*> found;
  for (const py::handle one : arrays) {
    const Array array(one, true);
    if (!array || array.bytes != bytes) throw py::value_error("a buffer does not fit the plan");
    found.push_back(array.data);
  }
  return found;
}

// `layout` is a paropt_hpc.gossip.native_step.Layout.
py::capsule gossip_plan(const py::object& kernels, std::vector<Neighborhood> steps,
                        const py::object& layout, int tag) {
  auto plan = std::make_unique<GossipPlan>();
  const auto count = [&](const char* name) { return layout.attr(name).cast<std::size_t>(); };
  plan->kernels =
      static_cast<gossip::Kernels*>(PyCapsule_GetPointer(kernels.ptr(), gossip::kKernelsName));
  if (plan->kernels == nullptr) throw py::error_already_set();
  plan->layout = layout, plan->steps = std::move(steps), plan->tag = tag;
  plan->n = count("size"), plan->bits = count("bits"), plan->calls = count("calls");
  plan->item = layout.attr("dtype").attr("itemsize").cast<std::size_t>();
  plan->dtype = dtype_with('f', plan->item).value();
  plan->share = layout.attr("share").cast<double>();
  plan->momentum = layout.attr("momentum").cast<double>();
  plan->retention = layout.attr("retention").cast<double>();
  plan->copies = buffers_of(layout.attr("copies"), plan->n * plan->item);
  plan->messages =
      buffers_of(layout.attr("messages"), plan->message_bytes(plan->n) + sizeof(gossip::Nonfinite));
  plan->ends = layout.attr("ends").cast<std::vector<std::size_t>>();
  return py::capsule(plan.release(), kGossipPlanName, [](PyObject* self) {
    delete static_cast<GossipPlan*>(PyCapsule_GetPointer(self, kGossipPlanName));
  });
}

// Only neighbors take part, so the call is not announced to the node as a collective.
class GossipCall : public Call {
 public:
  using Call::Call;

  // Returns the two lists of an Outcome, or True for a plan without copies.
  Result step() {
    auto* const plan =
        static_cast<GossipPlan*>(PyCapsule_GetPointer(arguments_[0], kGossipPlanName));
    if (plan == nullptr) throw py::error_already_set();
    const auto given = read_arguments(*plan);
    if (!given) return {};
    const double waited = lane_.waiting().seconds;
    const auto start = Clock::now();
    const gossip::Outcome outcome = take(*plan, *given);
    if (entries_.counts) {
      const Neighborhood& now = plan->steps[given->step];
      const std::size_t bytes = plan->message_bytes(plan->n);
      Traffic& traffic = endpoint_.traffic_of(Operation::neighbor_exchange);
      traffic.add({now.targets.size() * bytes, now.sources.size() * bytes});
      traffic.calls += plan->calls, traffic.seconds += seconds_since(start);
      traffic.waited += lane_.waiting().seconds - waited;
    }
    return plan->copies.empty() ? py::bool_(true) : listed(outcome);
  }

 private:
  std::optional<gossip::Arguments> read_arguments(const GossipPlan& plan) {
    const auto step = below(plan.steps.size(), arguments_[3]);
    if (!step) return {};
    const Vector params(arguments_[1], true);
    if (params.floats() != plan.dtype || !params.pieces().is_plain()) return {};
    gossip::Arguments given{params.pieces(), nullptr, *step, {}};
    if (given.params.bytes() != plan.n * plan.item) return {};
    if (arguments_[2] != Py_None) {
      const Array velocity(arguments_[2], true);
      if (velocity.reduced_as(Op::max) != plan.dtype || velocity.bytes != given.params.bytes())
        return {};
      given.velocity = velocity.data;
    }
    for (const py::handle one : py::handle(arguments_[4])) {
      if (!py::isinstance(one, endpoint_.hooks.request)) return {};
      given.pending.push_back(&handle_of(one.ptr()).messages());
    }
    if (!given.pending.empty() && given.pending.size() != plan.ends.size()) return {};
    return given;
  }

  gossip::Outcome take(GossipPlan& plan, const gossip::Arguments& given) {
    const std::function<void()> look = [this] { endpoint_.look(gossip::silent_neighbor(lane_)); };
    const struct Looking {
      Waiting& waiting;
      const std::function<void()>* usual;
      ~Looking() { waiting.look = usual; }
    } looking{lane_.waiting(), std::exchange(lane_.waiting().look, &look)};
    const WithoutGil release;
    gossip::Outcome outcome;
    lane_.guarded([&] { outcome = gossip::take_step(lane_, *endpoint_.board, plan, given); });
    return outcome;
  }

  Result listed(const gossip::Outcome& outcome) {
    py::list nonfinite, posted;
    for (const auto& [all, nans] : outcome.nonfinite) nonfinite.append(py::make_tuple(all, nans));
    for (const auto& messages : outcome.posted) {
      arrays_[0] = py::reinterpret_borrow<py::object>(arguments_[0]);
      posted.append(request(endpoint_.hooks.request, messages, {nullptr}));
    }
    return py::make_tuple(nonfinite, posted);
  }
};

}  // namespace
}  // namespace paropt::bindings
