// The bindings of kernels/quantization/step_passes.hpp, a part of native.cpp.
#pragma once

#include <pybind11/stl.h>

#include <memory>
#include <variant>

#include "array_list.hpp"
#include "quantized_state.hpp"

namespace paropt::quantized::bindings {

// The passes of one step, for the schedule in Python. It keeps all arrays of the step alive.
class StepPasses {
 public:
  // make(share) returns the step. With an `item`, the vectors must have floats of that width.
  template <class Make>
  StepPasses(py::object source, py::object target, py::tuple cuts, py::tuple state,
             std::size_t item, few_bits::Update update, const Make& make)
      : owners_(py::make_tuple(source, target, cuts, state)),
        source_(source, false, item),
        target_(target.is_none() ? source : target, !target.is_none(), source_->item),
        has_target_(!target.is_none()),
        layout_(layout_in(Items(cuts))),
        step_(source_->item == sizeof(float) ? AnyStep(make(share<float>(update)))
                                             : AnyStep(make(share<double>(update)))) {}

  using Room = std::optional<py::array>;

  void encode(std::size_t first, std::size_t end, const Room& room) const {
    run(first, end, room, [](const auto& passes) { return passes.encode; });
  }

  void combine(std::size_t first, std::size_t end, const Room& room) const {
    require(layout_.has_owners(), "two peers have nothing to combine");
    run(first, end, room, [](const auto& passes) { return passes.combine; });
  }

  double decode(std::size_t first, std::size_t end, const Room& room) const {
    require(has_target_, "this step has no target");
    return run<double>(first, end, room, [](const auto& passes) { return passes.decode; });
  }

  std::size_t room_bytes(std::size_t segments) const {
    const std::size_t record = std::visit([](auto& step) { return step.record_bytes(); }, step_);
    return segments * layout_.peers * layout_.longest_piece() * record;
  }

 private:
  using AnyStep =
      std::variant<ValueStep<float>, ValueStep<double>, DeltaStep<float>, DeltaStep<double>>;

  template <class T>
  Share<T> share(few_bits::Update update) const {
    const std::size_t n = source_->size();
    require(ceil_div(n, kRow) == layout_.rows() && target_->size() == n,
            "the vectors must cover the state");
    return {layout_, {},    Segmented<const T>(source_->pieces), Segmented<T>(target_->pieces),
            n,       update};
  }

  template <class Result = void, class Choose>
  Result run(std::size_t first, std::size_t end, const Room& room, const Choose& choose) const {
    require(first < end && end <= layout_.segments, "expected some of the segments");
    require(!room || static_cast<std::size_t>(room->size()) >= room_bytes(end - first),
            "the room is too small");
    const Group group = {first, end, entries<std::uint8_t>(room, room ? room->size() : 0)};
    const py::gil_scoped_release release;
    const auto of_step = [&](const auto& step) -> Result {
      return choose(std::get<Passes<std::decay_t<decltype(step)>>>(kernels()))(step, group);
    };
    return std::visit(of_step, step_);
  }

  py::tuple owners_;
  array_list::Vector source_;
  array_list::Vector target_;
  bool has_target_;
  Layout layout_;
  AnyStep step_;
};

inline auto few_bits_passes(py::object source, py::object target, py::tuple cuts, py::tuple state,
                            int bits, float rate, float surge) {
  const auto make = [&](auto share) { return without_references(share, Items(state), bits); };
  return std::make_unique<StepPasses>(source, target, cuts, state, 0, few_bits::Update{rate, surge},
                                      make);
}

inline auto delta_passes(py::object source, py::object target, py::tuple cuts, py::tuple state,
                         std::size_t item, bool is_late, float rate, float surge) {
  const auto make = [&](auto share) { return with_references(share, Items(state), is_late); };
  return std::make_unique<StepPasses>(source, target, cuts, state, item,
                                      few_bits::Update{rate, surge}, make);
}

inline void define(py::module_& m) {
  py::class_<StepPasses>(m, "StepPasses")
      .def("encode", &StepPasses::encode)
      .def("combine", &StepPasses::combine)
      .def("decode", &StepPasses::decode)
      .def("room_bytes", &StepPasses::room_bytes);
  m.def("few_bits_passes", &few_bits_passes);
  m.def("delta_passes", &delta_passes);
  m.def("quantized_kernels", [] { return py::capsule(&kernels(), kKernelsName); });
}

}  // namespace paropt::quantized::bindings
