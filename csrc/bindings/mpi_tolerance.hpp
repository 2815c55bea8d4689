// The native entries of the all-reduce with a tolerance; see mpi_call.hpp. Their last argument is a
// paropt_hpc.comm.allreduce.rounded_entries.Rounding.
#pragma once

#include "bindings/mpi_call.hpp"
#include "collectives/tolerance/tolerance.hpp"

namespace paropt::bindings {
namespace {

class ToleranceCall : public Call {
 public:
  using Call::Call;

  // A mean also takes lists of arrays, which overlap only entry by entry.
  Result allreduce() {
    const Vector in(arguments_[0], false);
    const Vector out(arguments_[2], true);
    const bool has_list = in.is_list() || out.is_list();
    const auto reduction = has_list ? of_lists(in, out) : of_arrays(in.array, out.array);
    if (!reduction) return {};
    return run({Operation::allreduce, "the all-reduce"}, [&](Lane& lane) {
      tolerance::allreduce(lane, endpoint_.rounding, *reduction, in.pieces(), out.pieces());
    });
  }

  Result iallreduce() {
    const Array in = array(0, false);
    const Array out = array(2, true);
    const auto reduction = of_arrays(in, out);
    if (!reduction) return {};
    return start(*endpoint_.background, {Operation::iallreduce, "the all-reduce"},
                 [reduction, workspace = &endpoint_.background_rounding,
                  from = Pieces(in.data, in.bytes), to = Pieces(out.data, out.bytes)](Lane& lane) {
                   tolerance::allreduce(lane, *workspace, *reduction, from, to);
                 });
  }

 private:
  using Checked = std::optional<tolerance::Reduction>;

  Checked of_arrays(const Array& in, const Array& out) const {
    const auto op = op_for(in, arguments_[1], endpoint_.hooks.mpi_ops);
    if (!op || !is_sum(*op) || !out.fits(in) || !out.has_shape_of(in)) return {};
    return with_rounding(in.reduced_as(*op), *op, in.bytes);
  }

  Checked of_lists(const Vector& in, const Vector& out) const {
    if (named<Op>(kOps, arguments_[1]) != Op::mean) return {};
    if (in.floats() != out.floats() || in.bytes() != out.bytes()) return {};
    return with_rounding(in.floats(), Op::mean, in.bytes());
  }

  Checked with_rounding(std::optional<Dtype> dtype, Op op, std::size_t bytes) const {
    if (!dtype || !is_wide_float(*dtype) || lane_.nodes().count() == 1) return {};
    using Runs = std::vector<std::pair<std::size_t, std::size_t>>;
    const auto [rtol, runs, capsule] =
        py::handle(arguments_[3]).cast<std::tuple<double, Runs, py::capsule>>();
    const void* const kernels = PyCapsule_GetPointer(capsule.ptr(), tolerance::kKernelsName);
    if (kernels == nullptr) throw py::error_already_set();
    tolerance::Reduction found{
        *dtype, op, rtol, {}, static_cast<const tolerance::Kernels*>(kernels)};
    const std::size_t item = item_bytes(*dtype);
    std::size_t previous_end = 0;
    for (const auto& [begin, end] : runs) {
      if (begin < previous_end || end <= begin || end > bytes / item) return {};
      found.rounded.push_back({begin * item, (end - begin) * item});
      previous_end = end;
    }
    return runs.empty() ? Checked() : found;
  }
};

}  // namespace
}  // namespace paropt::bindings
