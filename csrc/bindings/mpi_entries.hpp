// The native entries of the collectives on arrays; see mpi_call.hpp.
#pragma once

#include "base/narrowed.hpp"
#include "bindings/mpi_call.hpp"
#include "bindings/mpi_sparse.hpp"
#include "collectives/shared/shared_moves.hpp"

namespace paropt::bindings {
namespace {

class CollectiveCall : public Call {
 public:
  using Call::Call;

  Result allreduce() { return reduction(Operation::allreduce, lane_); }
  Result iallreduce() { return reduction(Operation::iallreduce, *endpoint_.background); }

  // The mean by the chosen algorithm, between two vectors that overlap only entry by entry.
  Result average_pieces() {
    const Vector in(arguments_[0], false), out(arguments_[1], true);
    const auto dtype = in.floats();
    if (!dtype || out.floats() != dtype || in.bytes() != out.bytes() || size_ == 1) return {};
    const Algorithm algorithm = lane_.choose(in.bytes(), *dtype);
    if (!lane_.can_run(algorithm)) return {};
    const Volume least =
        algorithm == Algorithm::shared ? ring_volume(in.bytes(), *dtype) : Volume{};
    return run({Operation::allreduce, "the all-reduce", least}, [&](Lane& lane) {
      const ZeroSkipping::Scope skipping(lane.channel().zeros);
      lane.average_pieces(algorithm, in.pieces(), out.pieces(), *dtype);
    });
  }

  Result reduce_scatter() {
    const Array in = array(0, false), out = array(1, true);
    const auto op = op_at(2, in);
    const auto dtype = op ? in.reduced_as(*op) : std::nullopt;
    if (!dtype || !out.fits(in, rank_, size_)) return {};
    const Algorithm algorithm = lane_.choose(in.bytes, *dtype);
    if (!lane_.can_run(algorithm)) return {};
    const std::size_t others = algorithm == Algorithm::shared ? in.bytes - out.bytes : 0;
    return run_or_start(
        {Operation::reduce_scatter, "the reduce-scatter", {others, others}, needs_group(algorithm)},
        [=, from = in.data, to = out.data, bytes = in.bytes](Lane& lane) {
          const ZeroSkipping::Scope skipping(lane.channel().zeros);
          lane.reduce_scatter(algorithm, from, to, bytes, *dtype, *op);
        });
  }

  Result neighbor_exchange() {
    const Array in = array(0, false), out = array(1, true);
    const auto dtype = in.reduced_as(Op::mean);
    if (!dtype || !is_wide_float(*dtype) || !out.fits(in)) return {};
    const auto& neighbors = py::handle(arguments_[2]).cast<const Neighborhood&>();
    const Volume volume{neighbors.targets.size() * in.bytes, neighbors.sources.size() * in.bytes};
    return run({Operation::neighbor_exchange, "neighbor_exchange", volume}, [&](Lane& lane) {
      lane.mix(in.data, out.data, in.bytes / item_bytes(*dtype), *dtype, neighbors);
    });
  }

  Result allgather() {
    const Array own = array(0, false), all = array(1, true);
    auto parts = own.is_like(all) ? parts_of(all, arguments_[2], size_) : std::nullopt;
    if (!parts || (*parts)[rank_].bytes != own.bytes) return {};
    if (own.data != all.data + (*parts)[rank_].begin && !own.is_apart_from(all)) return {};
    const Volume volume{(size_ - 1) * own.bytes, all.bytes - own.bytes};
    return run_or_start({Operation::allgather, "allgather", volume, true},
                        [from = own.data, to = all.data, parts = std::move(*parts)](Lane& lane) {
                          lane.allgather(from, to, parts);
                        });
  }

  Result broadcast() {
    const int root = rank_at(1);
    const Array buffer = array(0, root != rank_);
    if (root < 0 || !buffer) return {};
    return run_or_start({Operation::broadcast, "broadcast", from_root(root, buffer.bytes)},
                        [root, data = buffer.data, bytes = buffer.bytes](Lane& lane) {
                          lane.broadcast(data, bytes, root);
                        });
  }

  Result gather() {
    const int root = rank_at(2);
    const Array own = array(0, false), all = root == rank_ ? array(1, true) : Array();
    if (root < 0 || !own || (root == rank_ && !own.fits(all, rank_, size_))) return {};
    const Volume reverse = from_root(root, own.bytes);
    return run_or_start({Operation::gather, "gather", {reverse.received, reverse.sent}},
                        [root, from = own.data, to = all.data, bytes = own.bytes](Lane& lane) {
                          lane.gather(from, to, bytes, root);
                        });
  }

  Result scatter() {
    const int root = rank_at(2);
    const Array own = array(1, true), all = root == rank_ ? array(0, false) : Array();
    if (root < 0 || !own || (root == rank_ && !own.fits(all, rank_, size_))) return {};
    return run_or_start({Operation::scatter, "scatter", from_root(root, own.bytes)},
                        [root, from = all.data, to = own.data, bytes = own.bytes](Lane& lane) {
                          lane.scatter(from, to, bytes, root);
                        });
  }

  Result alltoall() {
    const Array in = array(0, false), out = array(1, true);
    if (!in.is_like(out) || !in.is_apart_from(out)) return {};
    auto given = parts_of(in, arguments_[2], size_);
    auto taken = parts_of(out, arguments_[3], size_);
    if (!given || !taken || (*given)[rank_].bytes != (*taken)[rank_].bytes) return {};
    const std::size_t kept = (*given)[rank_].bytes;
    return run_or_start(
        {Operation::alltoall, "alltoall", {in.bytes - kept, out.bytes - kept}},
        [from = in.data, to = out.data, given = std::move(*given),
         taken = std::move(*taken)](Lane& lane) { lane.alltoall(from, given, to, taken); });
  }

  Result barrier() {
    return run_or_start({Operation::barrier, "barrier", {}, true},
                        [](Lane& lane) { lane.barrier(); });
  }

  // Returns a result of the plan if there is no more to say, and otherwise outcome_of().
  Result sparse_allreduce() {
    const Array message = array(0, false);
    const Vector given(arguments_[1], true);
    if (!given.is_list()) array(1, true);  // which converts a tensor
    const Vector dense = given.is_list() || given.array ? given : Vector(arrays_[1], true);
    auto call = sparse_call(message, dense, arguments_[2], op_at(3, dense.array), arguments_ + 4);
    if (!call) return {};
    const SparsePlan plan = plan_of(py::handle(arguments_[8])(call->n, call->item));
    if (is_for_another_vector(*plan.kernels, *call)) return {};
    LaneTransport& transport = endpoint_.frames;
    call->network = plan.network, transport.dense_algorithm = plan.dense_algorithm;
    transport.usage = {};
    SparseResult result{};
    Description described{Operation::sparse_allreduce, "the sparse all-reduce"};
    run(described, [&](Lane&) {
      result =
          paropt::sparse_allreduce(transport, *plan.kernels, endpoint_.sparse_workspace, *call);
      described.least = {transport.usage.sent, transport.usage.received};
      described.operation =
          result.scheme == Scheme::dense ? Operation::allreduce : Operation::allgather_bytes;
    });
    const bool has_ranges = result.scheme == Scheme::split || result.scheme == Scheme::reselect;
    if (has_ranges || !entries_.counts) return outcome_of(result, transport.usage);
    return result.scheme == Scheme::dense ? plan.dense_result : plan.allgather_result;
  }

  // Either half of an all-reduce inside the node, between a vector and
  // this rank's share of that, which may be float32 for one of float64; see
  // paropt_hpc.comm.intra_node.
  Result in_node() {
    SharedAllreduce& shared = lane_.shared();
    const Array own = array(2, true);
    const auto dtype = own.reduced_as(Op::sum);
    const int divisor = below(INT_MAX, arguments_[3]).value();  // of the sum; 0 gathers
    const bool reduces = divisor > 0;
    const Vector whole(arguments_[0], !reduces);
    const bool narrows = whole.floats() == Dtype::float64 && dtype == Dtype::float32;
    if (!(narrows || whole.is_like(own)) || (reduces && !dtype)) return {};
    const Narrowed narrowed(whole.pieces());
    const Pieces& pieces = narrows ? narrowed.floats() : whole.pieces();
    const std::size_t bytes = pieces.bytes();
    Shares shares;
    for (const py::slice& slice : py::handle(arguments_[1]).cast<std::vector<py::slice>>()) {
      std::size_t start, stop, step, n;
      if (!slice.compute(bytes / own.item, &start, &stop, &step, &n)) throw py::error_already_set();
      shares.push_back(n ? Ranges{{start * own.item, n * own.item}} : Ranges{});
    }
    SharedGroup& group = *lane_.group();
    if (static_cast<int>(shares.size()) != group.size()) return {};
    if (total(shares[group.rank()]) != own.bytes) return {};
    return run({Operation::allreduce, "the all-reduce"}, [&](Lane&) {
      if (!reduces) return shared_allgather(group, shares, own.data, true, pieces, bytes);
      shared.reduce_scatter(pieces, own.data, {*dtype, Op::sum, divisor}, shares, true);
    });
  }

 private:
  Result reduction(Operation operation, Lane& chosen) {
    const bool in_place = arguments_[3] == Py_None;
    const Array in = array(0, in_place), out = in_place ? in : array(3, true);
    const auto op = op_at(1, in);
    const auto dtype = op ? in.reduced_as(*op) : std::nullopt;
    if (!dtype || !(in_place || (out.fits(in) && out.has_shape_of(in)))) return {};
    const auto algorithm = algorithm_at(2, chosen, in.bytes, *dtype);
    if (!algorithm) return {};
    const bool shared = *algorithm == Algorithm::shared;
    const Description call{operation, "the all-reduce",
                           shared ? ring_volume(in.bytes, *dtype) : Volume{}, shared};
    const auto work = [=, from = in.data, to = out.data, bytes = in.bytes](Lane& lane) {
      const ZeroSkipping::Scope skipping(lane.channel().zeros);
      lane.allreduce(*algorithm, from, to, bytes, *dtype, *op);
    };
    return operation == Operation::iallreduce ? start(chosen, call, work)
                                              : run_or_start(call, work);
  }

  std::optional<Op> op_at(int index, const Array& reduced) const {
    return op_for(reduced, arguments_[index], endpoint_.hooks.mpi_ops);
  }

  std::optional<Algorithm> algorithm_at(int index, const Lane& lane, std::size_t bytes,
                                        Dtype dtype) const {
    const bool chosen = std::strcmp(text_of(arguments_[index]), "auto") == 0;
    const auto algorithm =
        chosen ? lane.choose(bytes, dtype) : named<Algorithm>(kAlgorithms, arguments_[index]);
    if (!algorithm || !lane_.can_run(*algorithm)) return {};
    // Only a plan names this one, and users cannot.
    if (!chosen && entries_.counts && *algorithm == Algorithm::hierarchical_narrow) return {};
    // The shared memory may have been enough for the first lane only.
    return lane.can_run(*algorithm) ? *algorithm : Algorithm::ring;
  }

  // Twice the buffer less two chunks.
  Volume ring_volume(std::size_t bytes, Dtype dtype) const {
    const auto chunk = [&](int owner) {
      return Range{0, bytes}.chunk(owner % size_, size_, item_bytes(dtype)).bytes;
    };
    const std::size_t both = 2 * bytes - chunk(rank_);
    return {both - chunk(rank_ + 1), both - chunk(rank_ + size_ - 1)};
  }

  Volume from_root(int root, std::size_t bytes) const {
    return root == rank_ ? Volume{(size_ - 1) * bytes, 0} : Volume{0, bytes};
  }
};

}  // namespace
}  // namespace paropt::bindings
