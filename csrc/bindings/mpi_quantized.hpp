// The native entries of a short step of a quantized mean; see mpi_call.hpp.
//
// paropt_hpc/exchange/quantized/native_step.py makes their arguments, and owns the state.
#pragma once

#include "base/narrowed.hpp"
#include "bindings/mpi_messages.hpp"
#include "bindings/quantized_state.hpp"
#include "collectives/quantized/quantized_step.hpp"
#include "collectives/shared/shared_moves.hpp"
#include "collectives/transport/grace_period.hpp"

namespace paropt::bindings {
namespace {

using quantized::bindings::Items;

// The fields of `Plan`.
struct QuantizedPlan {
  const quantized::Kernels* kernels;
  quantized::Layout layout;
  const std::int64_t* ranks;  // of the peers
  std::size_t local_size;     // 0 if every rank counts as a node
  const std::int64_t* shares;
  std::size_t n;    // of the whole vector
  std::size_t own;  // entries of this rank's share
  double weight;

  explicit QuantizedPlan(Items items) {
    kernels = py::reinterpret_borrow<py::capsule>(items.next()).get_pointer<quantized::Kernels>();
    n = items.next().cast<std::size_t>();
    own = items.next().cast<std::size_t>();
    layout = quantized::bindings::layout_in(Items(items.next()));
    ranks = items.entries<std::int64_t>(layout.peers);
    local_size = items.next().cast<std::size_t>();
    shares = items.entries<std::int64_t>(local_size ? local_size + 1 : 0);
    weight = items.next().cast<double>();
  }
};

// The arguments are (source, target, plan, sum, state, option, rate, surge). `sum` gets this rank's
// share of the node's sum, or is None. The result bounds the first entries of the mean's blocks.
class QuantizedCall : public MessageCall {
 public:
  using MessageCall::MessageCall;

  // The option is the bits.
  Result without_references() {
    return for_share([this](auto share, Items state) {
      const int bits = py::handle(arguments_[5]).cast<int>();
      return quantized::bindings::without_references(share, state, bits);
    });
  }

  // The option says whether the messages of the last step are still to be applied.
  Result with_references() {
    return for_share([this](auto share, Items state) {
      return quantized::bindings::with_references(share, state, arguments_[5] == Py_True);
    });
  }

 private:
  // Take the step that `make` returns for a share and the state.
  template <class Make>
  Result for_share(const Make& make) {
    const Vector target(arguments_[1], true);
    const Vector source = arguments_[0] == arguments_[1] ? target : Vector(arguments_[0], false);
    const Array sum(arguments_[3], true);
    const auto dtype = source.floats();
    if (!dtype || target.floats() != dtype) return {};
    const std::size_t item = item_bytes(*dtype);
    if (source.bytes() != plan_.n * item || target.bytes() != source.bytes()) return {};
    if (plan_.local_size == 0) {
      return py::float_(among_peers(make, source.pieces(), target.pieces(), item));
    }
    if (!sum || sum.bytes != plan_.own * sum.item || sum.item > item) return {};
    const Narrowed narrow_source(source.pieces());
    const Narrowed narrow_target(target.pieces());
    const Pieces share(sum.data, sum.bytes);
    sum_in_node(sum.item < item ? narrow_source.floats() : source.pieces(), sum);
    if (plan_.own > 0) among_peers(make, share, share, sum.item);
    gather_in_node(sum, sum.item < item ? narrow_target.floats() : target.pieces());
    return py::float_(INFINITY);  // the other shares are unknown
  }

  template <class Make>
  double among_peers(const Make& make, const Pieces& source, const Pieces& target,
                     std::size_t item) {
    const few_bits::Update update = {py::handle(arguments_[6]).cast<float>(),
                                     py::handle(arguments_[7]).cast<float>()};
    const auto take = [&](auto zero) {
      using T = decltype(zero);
      const quantized::Share<T> share = {
          plan_.layout, {}, Segmented<const T>(source), Segmented<T>(target), plan_.own, update};
      return take_step(make(share, Items(arguments_[4])));
    };
    return item == sizeof(float) ? take(float{}) : take(double{});
  }

  // The traffic has the time of the swaps alone, as on Python's way.
  template <class Step>
  double take_step(const Step& step) {
    const auto& passes = std::get<quantized::Passes<Step>>(*plan_.kernels);
    Waiting waiting = endpoint_.for_requests;
    const GracePeriod grace(waiting, plan_.local_size > 0 ? 1 : 0);
    Traffic swaps;
    const auto swap = [&](const auto& outgoing, const auto& incoming) {
      const Counts before = counts();
      const Clock::time_point start = Clock::now();
      lane_.guarded([&] { swap_among(outgoing, incoming, waiting); });
      swaps.calls += 1;
      swaps.seconds += seconds_since(start);
      swaps.add({counts().sent - before.sent, counts().received - before.received});
    };
    const double waited = waiting.seconds;
    const double peak = (WithoutGil(), quantized::take_step(step, passes, swap));
    Traffic& traffic = endpoint_.traffic_of(Operation::swap);
    traffic.calls += swaps.calls;
    traffic.seconds += swaps.seconds;
    traffic.waited += waiting.seconds - waited;
    traffic.add(swaps.volume);
    remember(waiting);
    return peak;
  }

  template <class Outgoing, class Incoming>
  void swap_among(const Outgoing& outgoing, const Incoming& incoming, Waiting& waiting) {
    const std::size_t count = plan_.layout.peers;
    Batch batch(lane_.channel().comm, lane_.channel().swapped(), endpoint_.hooks.swap_tag);
    for (std::size_t ahead = 1; ahead < count; ++ahead) {
      const std::size_t to = (plan_.layout.position + ahead) % count;
      const auto [data, size] = outgoing(to);
      if (size) batch.send(plan_.ranks[to], reinterpret_cast<const char*>(data), size);
    }
    for (std::size_t behind = 1; behind < count; ++behind) {
      const std::size_t from = (plan_.layout.position + count - behind) % count;
      const auto [data, size] = incoming(from);
      if (size) batch.receive(plan_.ranks[from], reinterpret_cast<char*>(data), size);
    }
    Messages messages(std::move(batch.transfers), *endpoint_.board);
    complete(messages, waiting);
  }

  Shares shares_of(std::size_t item) const {
    Shares shares;
    for (std::size_t local = 0; local < plan_.local_size; ++local) {
      const std::size_t first = plan_.shares[local];
      const std::size_t n = plan_.shares[local + 1] - first;
      shares.push_back(n ? Ranges{{first * item, n * item}} : Ranges{});
    }
    return shares;
  }

  // It is announced as an all-reduce, and counts as a swap without bytes; see comm/intra_node.py.
  template <class Work>
  void in_node(const Work& work) {
    Description described{Operation::allreduce, "the all-reduce"};
    run(described, [&](Lane& lane) {
      work(lane);
      described.operation = Operation::swap;
    });
  }

  void sum_in_node(const Pieces& source, const Array& sum) {
    const auto weigh = [&](auto* entries) {
      using T = std::remove_reference_t<decltype(*entries)>;
      const auto of_part = [entries, weight = static_cast<T>(plan_.weight)](Range part) {
        for (std::size_t i = part.begin / sizeof(T); i < part.end() / sizeof(T); ++i) {
          entries[i] *= weight;
        }
      };
      lane_.threads().divide(2 * sum.bytes,
                             [&](ThreadedWork& work) { work.add(sum.bytes, of_part); });
    };
    const Dtype dtype = sum.item == sizeof(float) ? Dtype::float32 : Dtype::float64;
    in_node([&](Lane& lane) {
      lane.shared().reduce_scatter(source, sum.data, {dtype, Op::sum, 1}, shares_of(sum.item),
                                   true);
      dtype == Dtype::float32 ? weigh(reinterpret_cast<float*>(sum.data))
                              : weigh(reinterpret_cast<double*>(sum.data));
    });
  }

  void gather_in_node(const Array& mean, const Pieces& target) {
    const GracePeriod grace(lane_.waiting(), 2);
    in_node([&](Lane& lane) {
      shared_allgather(*lane.group(), shares_of(mean.item), mean.data, true, target,
                       target.bytes());
    });
  }

  const QuantizedPlan plan_{Items(arguments_[2])};
};

}  // namespace
}  // namespace paropt::bindings
