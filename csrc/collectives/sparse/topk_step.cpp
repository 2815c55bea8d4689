// The contract is in topk_step.hpp. Damage is reported as in sparse_schemes.hpp.
#include "topk_step.hpp"

#include "collectives/shared/shared_moves.hpp"
#include "collectives/transport/grace_period.hpp"
#include "sparse_schemes.hpp"

namespace paropt {
namespace {

// Write this rank's part of the node's sum to `own`. The parts are in bytes, one for each rank.
void sum_parts(Lane& lane, const TopKStep& step, const Ranges& parts, char* own) {
  Shares shares;
  for (const Range& part : parts) shares.push_back({part});
  const Dtype dtype = step.item == 4 ? Dtype::float32 : Dtype::float64;
  lane.shared().reduce_scatter(step.gradient, own, {dtype, Op::sum, 1}, shares, true);
}

// Return this rank's share of the node's sum.
Pieces sum_in_node(Lane& lane, Workspace& memory, const TopKStep& step) {
  SharedGroup& group = *lane.group();
  const std::size_t senders = step.shares.size() - 1, bytes = step.shares.back() * step.item;
  Ranges sent(group.size(), Range{0, 0});
  for (std::size_t s = 0; s < senders; ++s) {
    sent[s] = {step.shares[s] * step.item, (step.shares[s + 1] - step.shares[s]) * step.item};
  }
  const Range own = sent[group.rank()];
  if (2 * senders >= sent.size()) {
    char* const sum = reinterpret_cast<char*>(memory.room(own.bytes + 1));
    sum_parts(lane, step, sent, sum);
    return {sum, own.bytes};
  }
  // A further copy costs less than leaving the sums to a few ranks.
  const Ranges even = chunks_of({0, bytes}, group.size(), step.item);
  char* const sum = reinterpret_cast<char*>(memory.room(bytes + 1));
  sum_parts(lane, step, even, sum + even[group.rank()].begin);
  Shares parts;
  for (const Range& part : even) parts.push_back({part});
  shared_allgather(group, parts, nullptr, sum, bytes, own.bytes > 0);
  return {sum + own.begin, own.bytes};
}

// Its ranges count entries, not bytes.
template <class T>
class Run {
 public:
  Run(Lane& lane, LaneTransport& transport, const SparseKernels& kernels,
      SparseWorkspace& workspace, const TopKStep& step)
      : lane_(lane), transport_(transport), kernels_(kernels), workspace_(workspace), step_(step) {}

  std::size_t run() {
    const int local = step_.by_nodes ? lane_.nodes().own().local : 0;
    const MessageBytes own = local < shares() ? compress(local) : MessageBytes{};
    const Head head{{!damage_.empty()}, step_.shares.back() * sizeof(T)};
    const Frames& frames = transport_.announce(frame_of(head, own, damage_), sizeof head);
    for (const Frame& frame : frames) {
      if (load<Head>(frame.head).bytes == head.bytes) continue;
      throw ArgumentsDiffer("Top-k: all ranks must pass gradients of the same length and dtype");
    }
    throw_any_damage(transport_, frames);
    transport_.gather_bodies();
    // All ranks have the same messages here, so all throw or none.
    damage_ = damage_in([&] { write_mean(frames); });
    if (!damage_.empty()) throw Damaged(damage_);
    return nonfinite_;
  }

 private:
  struct Head {
    Status status;
    std::uint64_t bytes;  // of the whole vector
  };

  int shares() const { return static_cast<int>(step_.shares.size()) - 1; }
  Team peers_of(int share) const {
    return step_.by_nodes ? lane_.nodes().team_of(share) : lane_.all();
  }
  // Relative to the start of the share.
  Ranges ranges_of(int share, const Team& peers) const {
    const Range whole{0, step_.shares[share + 1] - step_.shares[share]};
    return chunks_of(whole, step_.has_owners ? peers.size() : 1, 1);
  }

  TopKRange with_blocks(int share, Range range) const {
    if (step_.borders == step_.borders_end) return {range.bytes};
    const std::size_t at = step_.shares[share] + range.begin;
    const auto* const first = std::lower_bound(step_.borders, step_.borders_end, at);
    const auto* const last = std::lower_bound(first, step_.borders_end, at + range.bytes);
    return {range.bytes, first, static_cast<std::size_t>(last - first)};
  }

  // One for each owner.
  std::vector<TopKSource<T>> sources_of(int share, const Team& peers) {
    std::vector<TopKSource<T>> sources;
    std::size_t room = 0;
    std::size_t block = 0;
    for (const Range& where : ranges_of(share, peers)) {
      const TopKRange range = with_blocks(share, where);
      const std::size_t owner = sources.size();
      sources.push_back({range, Segmented<const T>(step_.gradient).from(where.begin),
                         residual_ + where.begin, step_.mean_squares + block, step_.seed + owner,
                         step_.hints + owner, nullptr});
      for (const TopKRule& rule : step_.rules) {
        room = std::max(room, kernels_.max_topk_bytes(range, rule));
      }
      if (step_.block_dots) sources.back().block_dots = step_.block_dots + block;
      if (range.borders) block += range.blocks;
    }
    std::uint8_t* out = workspace_.encoded.room(sources.size() * room);
    for (TopKSource<T>& source : sources) source.message = std::exchange(out, out + room);
    return sources;
  }

  // Return the message that all ranks gather.
  MessageBytes compress(int share) {
    const Team peers = peers_of(share);
    std::vector<TopKSource<T>> sources = sources_of(share, peers);
    if (step_.has_owners) {
      TopKSource<T> owned = sources[peers.own];
      sources.erase(sources.begin() + peers.own);
      encode(sources, kToOwners);
      std::vector<MessageBytes> messages;
      for (const TopKSource<T>& one : sources) messages.push_back({one.message, one.bytes});
      messages.insert(messages.begin() + peers.own, MessageBytes{});
      messages = transport_.swap(peers, messages);
      messages.erase(messages.begin() + peers.own);
      collect(messages, owned);
      sources = {owned};
    }
    encode(sources, kToAll);
    return {sources[0].message, sources[0].bytes};
  }

  // Write the messages of a stage, and its totals.
  void encode(std::vector<TopKSource<T>>& sources, TopKStage stage) {
    nonfinite_ += typed_.encode(sources, step_.rules[stage]);
    TopKTotals totals{};
    for (const TopKSource<T>& source : sources) {
      totals.dots.squares += source.dots.squares;
      totals.dots.products += source.dots.products;
      totals.selected += source.selected;
      totals.bytes += source.bytes;
    }
    step_.totals[stage] = totals;
  }

  void collect(const std::vector<MessageBytes>& arrived, TopKSource<T>& owned) {
    T* sum = owned.residual;
    if (owned.range.borders) {  // scales must see what arrives
      const std::size_t bytes = owned.range.n * sizeof(T);
      sum = reinterpret_cast<T*>(workspace_.errors.room(bytes));
      step_.gradient.read((owned.residual - residual_) * sizeof(T), bytes, sum);
      owned.gradient = sum;
    }
    damage_ = damage_in([&] { typed_.decode({{owned.range, arrived, sum}}, 1, true); });
  }

  void write_mean(const Frames& frames) {
    std::vector<TopKTarget<T>> targets;
    for (int share = 0; share < shares(); ++share) {
      const Team peers = peers_of(share);
      const Ranges ranges = ranges_of(share, peers);
      const Segmented<T> mean = Segmented<T>(step_.mean).from(step_.shares[share]);
      for (std::size_t node = 0; node < peers.ranks.size(); ++node) {
        if (node < ranges.size()) {
          targets.push_back({with_blocks(share, ranges[node]), {}, mean.from(ranges[node].begin)});
        }
        targets.back().messages.push_back(frames[peers.ranks[node]].body);
      }
    }
    workspace_.bound = typed_.decode(targets, static_cast<T>(1.0 / lane_.size()), false);
  }

  Lane& lane_;
  LaneTransport& transport_;
  const SparseKernels& kernels_;
  SparseWorkspace& workspace_;
  const TopKStep& step_;
  const TopKKernels<T>& typed_ = std::get<TopKKernels<T>>(kernels_.top_k);
  T* const residual_ = static_cast<T*>(step_.residual);
  std::size_t nonfinite_ = 0;
  std::string damage_;
};

}  // namespace

std::size_t topk_step(Lane& lane, LaneTransport& transport, const SparseKernels& kernels,
                      SparseWorkspace& workspace, TopKStep step) {
  if (step.sums) step.gradient = sum_in_node(lane, workspace.contiguous, step);
  workspace.bound = 0;
  const GracePeriod grace(lane.waiting(), step.by_nodes ? 1 : 0);
  return step.item == 4 ? Run<float>(lane, transport, kernels, workspace, step).run()
                        : Run<double>(lane, transport, kernels, workspace, step).run();
}

}  // namespace paropt
