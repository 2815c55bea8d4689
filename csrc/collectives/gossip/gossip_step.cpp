// The contract is in gossip_step.hpp.
#include "gossip_step.hpp"

#include "collectives/transport/batch.hpp"
#include "kernels/quantization/few_bits.hpp"

namespace paropt::gossip {
namespace {

using few_bits::kRow;
constexpr std::size_t kEntriesPerPoll = 256 * kRow;

template <class T>
class Step {
 public:
  Step(Lane& lane, const WaitTable& board, Plan& plan, const Arguments& given)
      : lane_(lane), board_(board), plan_(plan), given_(given) {}

  Outcome take() {
    if (plan_.copies.empty()) {
      given_.velocity ? exact() : plain();
    } else {
      plan_.ends.empty() ? quantized() : overlapped();
    }
    return std::move(outcome_);
  }

 private:
  void plain() {
    const auto consume = [this](std::size_t t, const Arrivals& arrivals) {
      if (now_.sources.empty() && now_.targets.empty()) return;
      const Range range{parts_.segment(t).first * sizeof(T), parts_.segment(t).n * sizeof(T)};
      threads_.divide(touched_by_mix(now_, range.bytes), [&](ThreadedWork& work) {
        const auto mix_part = [&](char* data, std::size_t at, std::size_t bytes) {
          const auto of_source = [&arrivals, at](std::size_t j) { return typed(arrivals[j] + at); };
          mix(work, now_, typed(data), typed(data), bytes / sizeof(T), of_source);
        };
        given_.params.for_each(range.begin, range.bytes, mix_part);
      });
    };
    exchange({given_.params, stride(), count_, nullptr, Nothing(), consume});
  }

  void exact() {
    const auto consume = [this](std::size_t t, const Arrivals& arrivals) {
      const std::size_t bytes = parts_.segment(t).n * sizeof(T);
      const auto pull = [&](Range part) {
        std::vector<Neighbor<T>> of_part;
        auto& neighbors = part.begin == 0 ? neighbors_ : of_part;  // one thread allocates nothing
        neighbors.clear();
        for (std::size_t j = 0; j < arrivals.size(); ++j) {
          neighbors.push_back(
              {typed(arrivals[j] + part.begin), nullptr, static_cast<T>(now_.weights[j])});
        }
        pass({parts_.segment(t).first + part.begin / sizeof(T), part.bytes / sizeof(T)}, &neighbors,
             false);
      };
      threads_.divide(touched_by_mix(now_, bytes),
                      [&](ThreadedWork& work) { work.add(bytes, pull); });
    };
    exchange({given_.params, stride(), count_, nullptr, producer(), consume});
  }

  void quantized() {
    const auto consume = [this](std::size_t t, const Arrivals& arrivals) {
      const std::size_t at = t * stride(), bytes = plan_.message_bytes(parts_.segment(t).n);
      if (t + 1 == count_) note_counts(arrivals.data(), arrivals.size(), bytes);
      find_references(now_, parts_.segment(t).first, true);
      for (std::size_t j = 0; j < arrivals.size(); ++j) {
        neighbors_[j].message = reinterpret_cast<const std::uint8_t*>(arrivals[j]);
        if (threaded_) copy_own(plan_.messages[1 + j] + at, arrivals[j], bytes);
      }
      if (!threaded_) return run(parts_.segment(t), true, false);
      if (!parts_.ends_group(t)) return;
      find_references(now_, parts_.group(t).first, true);
      run(parts_.group(t), true, false);
    };
    const Pieces message(plan_.messages[0], counts_at_ + sizeof(Nonfinite));
    const std::size_t ahead = parts_.ahead();
    exchange({message, stride(), count_, plan_.messages.data() + 1, producer(), consume, ahead});
  }

  void overlapped() {
    const Neighborhood& before = plan_.steps[(given_.step ? given_.step : plan_.steps.size()) - 1];
    const bool arrives = !given_.pending.empty();
    for (std::size_t part = 0, first = 0; part < plan_.ends.size(); first = plan_.ends[part++]) {
      const std::size_t end = plan_.ends[part], length = threaded_ ? plan_.n : kEntriesPerPoll;
      const bool last = part + 1 == plan_.ends.size();
      if (arrives) complete(*given_.pending[part]);
      if (arrives && last)
        note_counts(plan_.messages.data() + 1, before.sources.size(), counts_at_);
      for (std::size_t at = first; at < end; at += length) {
        find_references(before, at, arrives && plan_.bits);
        run({at, std::min(length, end - at)}, true, true);
        // The other part travels meanwhile.
        if (arrives) given_.pending.back()->test();
        if (part > 0) outcome_.posted.back()->test();
      }
      if (last) write_counts();
      post(plan_.message_bytes(first), plan_.message_bytes(end) + last * sizeof(Nonfinite));
    }
  }

  auto producer() {
    return [this](std::size_t t) {
      if (parts_.begins_group(t)) run(parts_.group(t), false, true);
      if (plan_.bits && t + 1 == count_) write_counts();
    };
  }

  void run(Entries entries, bool pulls, bool publishes) {
    found_ += pass(entries, pulls ? &neighbors_ : nullptr, publishes);
  }

  Nonfinite pass(Entries entries, const std::vector<Neighbor<T>>* pulled, bool publishes) const {
    const auto [first, n] = entries;
    T* const velocity = given_.velocity ? typed(given_.velocity) + first : nullptr;
    T* const own = plan_.copies.empty() ? nullptr : typed(plan_.copies[0]) + first;
    return std::get<RunPass<T>>(plan_.kernels->run)(
        {given_.params, first, n, velocity, own, plan_.bits, pulled, publishes,
         static_cast<T>(plan_.momentum), static_cast<T>(plan_.share),
         plan_.bits ? records(0, first) : nullptr, static_cast<T>(plan_.retention)});
  }

  void find_references(const Neighborhood& neighborhood, std::size_t first, bool decodes) {
    neighbors_.clear();
    for (std::size_t j = 0; j < neighborhood.sources.size(); ++j) {
      neighbors_.push_back({typed(plan_.copies[1 + j]) + first,
                            decodes ? records(1 + j, first) : nullptr,
                            static_cast<T>(neighborhood.weights[j])});
    }
  }

  void write_counts() const { std::memcpy(plan_.messages[0] + counts_at_, &found_, sizeof found_); }

  void note_counts(const char* const* arrived, std::size_t sources, std::size_t at) {
    outcome_.nonfinite.resize(1 + sources);
    for (std::size_t i = 0; i <= sources; ++i) {
      const char* const from = i == 0 ? plan_.messages[0] + counts_at_ : arrived[i - 1] + at;
      std::memcpy(&outcome_.nonfinite[i], from, sizeof(Nonfinite));
    }
  }

  void exchange(const Segments& segments) const {
    run_pipeline(lane_, board_, now_, segments, plan_.workspace);
  }

  void post(std::size_t begin, std::size_t end) {
    Batch batch(lane_.channel().comm, lane_.channel().swapped(), plan_.tag);
    for (const int to : now_.targets) batch.send(to, plan_.messages[0] + begin, end - begin);
    for (std::size_t j = 0; j < now_.sources.size(); ++j) {
      batch.receive(now_.sources[j], plan_.messages[1 + j] + begin, end - begin);
    }
    outcome_.posted.push_back(std::make_shared<Messages>(std::move(batch.transfers), board_));
  }

  void complete(Messages& messages) const {
    messages.wait(lane_.waiting());
    if (const std::exception_ptr error = messages.error()) std::rethrow_exception(error);
  }

  static T* typed(const char* data) { return reinterpret_cast<T*>(const_cast<char*>(data)); }
  std::uint8_t* records(std::size_t whose, std::size_t first) const {
    return reinterpret_cast<std::uint8_t*>(plan_.messages[whose] + plan_.message_bytes(first));
  }
  std::size_t stride() const { return plan_.message_bytes(parts_.length()); }

  Lane& lane_;
  const WaitTable& board_;
  Plan& plan_;
  const Arguments& given_;
  const ThreadLimits threads_ = lane_.threads();
  const Neighborhood& now_ = plan_.steps[given_.step];
  const Partition parts_{
      plan_.n,
      std::max(kRow, segment_limit(lane_, now_, plan_.n * sizeof(T)) / sizeof(T) / kRow * kRow),
      plan_.kernels->threads(plan_.n)};
  const std::size_t count_ = parts_.count();
  const std::size_t counts_at_ = plan_.message_bytes(plan_.n);
  const bool threaded_ = plan_.kernels->threads(plan_.n) > 1;
  std::vector<Neighbor<T>> neighbors_;
  Nonfinite found_;
  Outcome outcome_;
};

}  // namespace

std::size_t Plan::message_bytes(std::size_t entries) const {
  return bits ? ceil_div(entries, kRow) * few_bits::record_bytes(bits) : entries * item;
}

Outcome take_step(Lane& lane, const WaitTable& board, Plan& plan, const Arguments& arguments) {
  if (plan.item == sizeof(float)) return Step<float>(lane, board, plan, arguments).take();
  return Step<double>(lane, board, plan, arguments).take();
}

}  // namespace paropt::gossip
