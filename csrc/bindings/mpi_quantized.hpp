// The native entries of a short step of a quantized mean; see mpi_call.hpp.
//
// paropt_hpc/exchange/quantized/native.py makes their arguments, and owns the state.
#pragma once

#include "base/narrowed.hpp"
#include "bindings/mpi_messages.hpp"
#include "collectives/quantized/quantized_step.hpp"
#include "collectives/shared/shared_moves.hpp"
#include "collectives/transport/grace.hpp"

namespace paropt::bindings {
namespace {

// The items of a tuple, one after the other.
class Items {
 public:
  explicit Items(PyObject* tuple) : tuple_(py::reinterpret_borrow<py::tuple>(tuple)) {}

  py::handle next() { return tuple_[next_++].ptr(); }

  // The entries of the next item, which is an array of at least so many; null if it is empty.
  template <class T>
  T* entries(std::size_t least) {
    const Array array(next(), true);
    if (!array || (array.bytes && array.item != sizeof(T)) || array.bytes < least * sizeof(T)) {
      throw InStep("an array does not fit the plan of the quantized step");
    }
    return array.bytes ? reinterpret_cast<T*>(array.data) : nullptr;
  }

 private:
  py::tuple tuple_;
  std::size_t next_ = 0;
};

// The fields of `Plan`.
struct QuantizedPlan {
  const QuantizedKernels* kernels;
  quantized::Owners owners;
  const std::int64_t* ranks;  // of the peers
  std::size_t local_size;     // 0 if every rank counts as a node
  const std::int64_t* shares;
  std::size_t n;    // of the whole vector
  std::size_t own;  // entries of this rank's share
  double weight;

  explicit QuantizedPlan(Items items) {
    kernels = py::reinterpret_borrow<py::capsule>(items.next()).get_pointer<QuantizedKernels>();
    n = items.next().cast<std::size_t>();
    own = items.next().cast<std::size_t>();
    owners.rows = ceil_div(own, few_bits::kRow);
    owners.count = items.next().cast<std::size_t>();
    owners.own = items.next().cast<std::size_t>();
    ranks = items.entries<std::int64_t>(owners.count);
    owners.borders = items.entries<std::int64_t>(owners.exist() ? owners.count + 1 : 0);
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
  Result without_copies() {
    return for_share([this](auto share, Items state) {
      using T = decltype(zero_of(share));
      const int bits = py::handle(arguments_[5]).cast<int>();
      share.buffers = buffers_in(state, share.owners, few_bits::record_bytes(bits));
      auto* const square = state.entries<std::uint16_t>(share.owners.rows * few_bits::kRow);
      auto* const residual = state.entries<std::uint16_t>(0);
      auto* const owned = state.entries<std::uint16_t>(0);
      const auto& kernels = std::get<QuantizerKernels<T>>(*plan_.kernels);
      return quantized::WithoutCopies<T>{share, kernels, bits, square, residual, owned};
    });
  }

  // The option says whether the messages of the last step are still to be applied.
  Result with_copies() {
    return for_share([this](auto share, Items state) {
      using T = decltype(zero_of(share));
      const quantized::Owners& owners = share.owners;
      const std::size_t all = owners.rows * few_bits::kRow;
      const std::size_t owned = share.owned_rows() * few_bits::kRow;
      share.buffers = buffers_in(state, owners, changes::Format<T>::kBytes);
      const auto* const square = state.entries<std::uint16_t>(all);
      auto* const spare = state.entries<std::uint16_t>(all);
      const auto own = sender_in<T>(state, all, all);
      const auto owner = sender_in<T>(state, all * owners.exist(), owned * owners.exist());
      T* const mirrors = state.entries<T>((owners.count - 1) * owned);
      const auto& kernels = std::get<ChangesKernels<T>>(*plan_.kernels);
      const bool is_late = arguments_[5] == Py_True;
      return quantized::WithCopies<T>{share, kernels, square, spare, own, owner, mirrors, is_late};
    });
  }

 private:
  template <class T>
  static T zero_of(const quantized::Share<T>&);

  static quantized::Buffers buffers_in(Items& state, const quantized::Owners& owners,
                                       std::size_t record) {
    const std::size_t whole = owners.rows * record;
    auto* const sent = state.entries<std::uint8_t>(whole);
    auto* const arrived =
        state.entries<std::uint8_t>(owners.count * owners.length(owners.own) * record);
    return {sent, arrived, state.entries<std::uint8_t>(whole * owners.exist())};
  }

  template <class T>
  static quantized::Sender<T> sender_in(Items& state, std::size_t copied, std::size_t sent) {
    T* const copy = state.entries<T>(copied);
    const auto* const error = state.entries<changes::Half<T>>(sent);
    return {copy, error, state.entries<changes::Half<T>>(sent)};
  }

  // Take the step with the passes that `make` returns for a share and the state.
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
          plan_.owners, {}, Segmented<const T>(source), Segmented<T>(target), plan_.own, update};
      return take_step(make(share, Items(arguments_[4])));
    };
    return item == sizeof(float) ? take(float{}) : take(double{});
  }

  // The traffic has the time of the swaps alone, as on Python's way.
  template <class Passes>
  double take_step(const Passes& passes) {
    Waiting waiting = endpoint_.for_requests;
    const Grace grace(waiting, plan_.local_size > 0 ? 1 : 0);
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
    const double peak = (WithoutGil(), quantized::take_step(passes, swap));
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
    const std::size_t count = plan_.owners.count;
    Batch batch(lane_.channel().comm, lane_.channel().swapped(), endpoint_.hooks.swap_tag);
    for (std::size_t ahead = 1; ahead < count; ++ahead) {
      const std::size_t to = (plan_.owners.own + ahead) % count;
      const auto [data, size] = outgoing(to);
      if (size) batch.send(plan_.ranks[to], reinterpret_cast<const char*>(data), size);
    }
    for (std::size_t behind = 1; behind < count; ++behind) {
      const std::size_t from = (plan_.owners.own + count - behind) % count;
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

  // It is announced as an all-reduce, and counts as a swap without bytes; see comm/_node.py.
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
      const auto weight = static_cast<std::remove_reference_t<decltype(*entries)>>(plan_.weight);
      for (std::size_t i = 0; i < plan_.own; ++i) entries[i] *= weight;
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
    const Grace grace(lane_.waiting(), 2);
    in_node([&](Lane& lane) {
      shared_allgather(*lane.group(), shares_of(mean.item), mean.data, true, target,
                       target.bytes());
    });
  }

  const QuantizedPlan plan_{Items(arguments_[2])};
};

}  // namespace
}  // namespace paropt::bindings
