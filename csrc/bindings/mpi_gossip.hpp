// The native entry of a step of gossip; see mpi_call.hpp.
#pragma once

#include "bindings/mpi_call.hpp"
#include "bindings/tracking_state.hpp"
#include "collectives/gossip/gossip_step.hpp"
#include "collectives/gossip/tracked_step.hpp"

namespace paropt::bindings {
namespace {

struct GossipPlan : gossip::Plan {
  py::object layout;  // owns the arrays
  Dtype dtype;
  std::size_t calls;  // as which the traffic counts a step
};

constexpr char kGossipPlanName[] = "paropt_hpc._mpi.gossip_plan";

struct TrackedPlan : gossip::TrackedPlan {
  py::object owner;  // of the arrays
};

constexpr char kTrackedPlanName[] = "paropt_hpc._mpi.tracked_plan";

template <class T>
T* content_of(PyObject* capsule, const char* name) {
  auto* const content = static_cast<T*>(PyCapsule_GetPointer(capsule, name));
  if (content == nullptr) throw py::error_already_set();
  return content;
}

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
  plan->kernels = content_of<gossip::Kernels>(kernels.ptr(), gossip::kKernelsName);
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

// `state` is a paropt_hpc.kernels.gradient_tracking.State.
py::capsule tracked_plan(const py::object& kernels, Neighborhood neighborhood,
                         const py::object& state) {
  auto plan = std::make_unique<TrackedPlan>();
  plan->kernels = content_of<gossip::Kernels>(kernels.ptr(), gossip::kKernelsName);
  plan->neighborhood = std::move(neighborhood), plan->owner = state;
  plan->state = tracking_of(state, gossip::kTrailerBytes);
  if (plan->state.members.size() != 1 + plan->neighborhood.sources.size()) {
    throw py::value_error("the state must have each source");
  }
  return py::capsule(plan.release(), kTrackedPlanName, [](PyObject* self) {
    delete static_cast<TrackedPlan*>(PyCapsule_GetPointer(self, kTrackedPlanName));
  });
}

// Only neighbors take part, so the call is not announced to the node as a collective.
class GossipCall : public Call {
 public:
  using Call::Call;

  // Returns the two lists of an Outcome, or True for a plan without copies.
  Result step() {
    auto* const plan = content_of<GossipPlan>(arguments_[0], kGossipPlanName);
    const auto given = read_arguments(*plan);
    if (!given) return {};
    gossip::Outcome outcome;
    take(plan->steps[given->step], plan->message_bytes(plan->n), plan->calls,
         [&] { outcome = gossip::take_step(lane_, *endpoint_.board, *plan, *given); });
    return plan->copies.empty() ? py::bool_(true) : listed(outcome);
  }

  Result track() {
    auto* const plan = content_of<TrackedPlan>(arguments_[0], kTrackedPlanName);
    const gossip::Factors factors = factors_of(arguments_[1]);
    const bool has_gradient = arguments_[2] != Py_None;
    const Vector gradient(arguments_[has_gradient ? 2 : 3], false), result(arguments_[3], true);
    const std::size_t n = plan->state.n, item = plan->state.item;
    for (const Vector* one : {&gradient, &result}) {
      if (one->floats() != dtype_with('f', item) || one->bytes() != n * item) return {};
    }
    take(plan->neighborhood, plan->message_bytes(n), 1, [&] {
      gossip::take_tracked_step(lane_, *endpoint_.board, *plan, factors,
                                has_gradient ? &gradient.pieces() : nullptr, result.pieces());
    });
    return py::bool_(true);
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

  // Count a step as so many calls, in which each message has so many bytes.
  template <class Work>
  void take(const Neighborhood& now, std::size_t bytes, std::size_t calls, const Work& work) {
    const double waited = lane_.waiting().seconds;
    const auto start = Clock::now();
    run(work);
    if (!entries_.counts) return;
    Traffic& traffic = endpoint_.traffic_of(Operation::neighbor_exchange);
    traffic.add({now.targets.size() * bytes, now.sources.size() * bytes});
    traffic.calls += calls;
    traffic.seconds += seconds_since(start);
    traffic.waited += lane_.waiting().seconds - waited;
  }

  template <class Work>
  void run(const Work& work) {
    const std::function<void()> look = [this] { endpoint_.look(gossip::silent_neighbor(lane_)); };
    const struct Looking {
      Waiting& waiting;
      const std::function<void()>* usual;
      ~Looking() { waiting.look = usual; }
    } looking{lane_.waiting(), std::exchange(lane_.waiting().look, &look)};
    const WithoutGil release;
    lane_.guarded(work);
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
