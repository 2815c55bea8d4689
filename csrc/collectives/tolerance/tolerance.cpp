// The contract and the steps are in tolerance.hpp.
#include "tolerance.hpp"

#include "base/parallel.hpp"
#include "collectives/shared/shared_moves.hpp"
#include "rounding_ring.hpp"
#include "selection.hpp"
#include "widths.hpp"

namespace paropt::tolerance {
namespace {

// Bytes of a rank's stripe of a slab. A node's sum and the rejected blocks each need that room.
constexpr std::size_t kMaxStripe = 4 * 1024 * 1024;
constexpr std::size_t kLoneSlab = 2 * kMaxStripe;  // if every rank is a node, and so needs no sum
constexpr std::size_t kMinChunk = 16;              // blocks that are worth a message of their own
constexpr std::size_t kMaxWithSample = 4 * 1024;   // bytes of the exact entries
// Beyond so many nodes, recursive doubling would send the sample too often.
constexpr int kFewNodes = 4;

// What the first rank of a node tells the others after the sum of the sample.
struct Choices {
  Widths widths;
  std::size_t threads;
};

// The bytes of the slabs that should share a ring, since on many nodes the chunks of a single one
// are too short for threads. A ring keeps a byte for each of its blocks. If nodes have several
// ranks, each needs room for its sums, which are one of so many `parts` of the slabs.
std::size_t joined_bytes(std::size_t threads, std::size_t nodes, std::size_t block_bytes,
                         bool has_node_sums, std::size_t parts) {
  if (threads == 1) return 0;
  if (!has_node_sums) return 32 * kLoneSlab;
  return parts * std::min<std::size_t>(nodes, 64) * kMinDividedSegment * block_bytes;
}

// The rest of a vector of so many bytes.
Ranges complement(const Ranges& ranges, std::size_t bytes) {
  Ranges gaps;
  std::size_t at = 0;
  for (const Range& range : ranges) {
    gaps.push_back({at, range.begin - at});
    at = range.end();
  }
  gaps.push_back({at, bytes - at});
  return gaps;
}

// The same ranges of the input and of the output.
struct Part {
  Part(const Pieces& all_in, const Pieces& all_out, const Ranges& ranges, std::size_t unit = 1)
      : in(all_in, ranges, unit), out(all_out, ranges, unit) {}

  Selection in;
  Selection out;
  std::size_t bytes = in.bytes();
};

template <class T>
class Allreduce {
 public:
  Allreduce(Lane& lane, Workspace& workspace, const Reduction& reduction)
      : lane_(lane),
        reduction_(reduction),
        node_(lane.group() && lane.group()->size() > 1 ? lane.group() : nullptr),
        plan_{lane.channel(),
              workspace,
              lane.group() ? lane.nodes().team_of(lane.group()->rank()) : lane.all(),
              std::get<Codec<T>>(*reduction.kernels),
              {},
              reduction.rtol,
              {reduction.dtype, reduction.op, reduction.op == Op::mean ? lane.size() : 1}} {}

  void run(const Pieces& in, const Pieces& out) {
    const Part rounded(in, out, reduction_.rounded, kBlockBytes);
    const Part exact(in, out, complement(reduction_.rounded, in.bytes()));
    const bool with_sample = exact.bytes <= kMaxWithSample;
    const T* const results = choose_widths(rounded.in, exact.in, with_sample ? exact.bytes : 0);
    if (plan_.widths.gather == 0) return reduce_exactly(in, out);
    if (with_sample) {
      exact.out.write(0, exact.bytes, results);
    } else {
      reduce_exactly_by_slabs(exact);
    }
    reduce_by_slabs(rounded);
  }

 private:
  static constexpr std::size_t kBlockBytes = RoundingRing<T>::kBlockBytes;

  // Sum the sample, and set the widths and the threads. Returns the result for the first bytes of
  // `exact`.
  const T* choose_widths(const Pieces& rounded, const Pieces& exact, std::size_t exact_bytes) {
    const std::size_t blocks = rounded.bytes() / kBlockBytes;
    const std::size_t size = sample_size(blocks);
    const Range summed{sizeof(Choices), exact_bytes + size * sizeof(Sampled<T>)};
    char* const memory = plan_.workspace.sample.take(summed.end() + sizeof(T));
    char* const sums = memory + summed.begin;
    auto* const sample = reinterpret_cast<Sampled<T>*>(sums + exact_bytes);
    exact.read(0, exact_bytes, sums);
    for (std::size_t i = 0; i < size; ++i) {
      rounded.read(sampled_block(i, blocks) * kBlockBytes, kBlockBytes, sample[i].numbers);
      sample[i].of_node = {};
    }
    if (node_) lane_.shared().run(sums, sums, summed.bytes, plan_.fold.partial());
    if (!node_ || node_->rank() == 0) {
      const int nodes = plan_.team.size();
      for (std::size_t i = 0; i < size; ++i) sample[i].of_node = magnitudes_of(sample[i].numbers);
      const std::size_t threads = sum_among_nodes(sums, summed.bytes, blocks >= kMinDividedBlocks);
      new (memory) Choices{widths_for(sample, size, nodes, plan_.rtol), threads};
    }
    if (node_) shared_broadcast(*node_, 0, memory, sizeof(Choices) + exact_bytes);
    const auto* const choices = reinterpret_cast<const Choices*>(memory);
    plan_.widths = choices->widths;
    plan_.threads = choices->threads;
    T* const results = reinterpret_cast<T*>(sums);
    for (std::size_t i = 0; i < exact_bytes / sizeof(T); ++i) results[i] /= plan_.fold.divisor;
    return results;
  }

  // All nodes must cut their messages alike. So for a long vector, a further number after the
  // `sums` counts their threads. Returns their mean, rounded up.
  std::size_t sum_among_nodes(char* sums, std::size_t bytes, bool is_long) {
    const int nodes = plan_.team.size();
    T* const threads = reinterpret_cast<T*>(sums + bytes);
    if (is_long) *threads = plan_.channel.threads.threads_for(SIZE_MAX);
    const auto sum = nodes <= kFewNodes ? recursive_doubling : halving_doubling;
    sum(plan_.channel, plan_.team, {0, bytes + is_long * sizeof(T)}, plan_.fold.partial(), sums,
        sums);
    return is_long ? ceil_div(static_cast<std::size_t>(*threads), nodes) : 1;
  }

  void reduce_exactly(const Pieces& in, const Pieces& out) {
    const Dtype dtype = reduction_.dtype;
    Algorithm algorithm = lane_.choose(in.bytes(), dtype);
    if (!lane_.can_run(algorithm)) algorithm = Algorithm::ring;
    if (reduction_.op == Op::mean) return lane_.average_pieces(algorithm, in, out, dtype);
    lane_.allreduce(algorithm, in.find(0).first, out.find(0).first, in.bytes(), dtype, Op::sum);
  }

  void reduce_exactly_by_slabs(const Part& all) {
    for (std::size_t index = 0; index * kMaxStripe < all.bytes; ++index) {
      const Range slab = Range{0, all.bytes}.segment(index, kMaxStripe);
      char* const sums = plan_.workspace.rejected.take(slab.bytes);
      all.in.read(slab.begin, slab.bytes, sums);
      reduce_exactly({sums, slab.bytes}, {sums, slab.bytes});
      all.out.write(slab.begin, slab.bytes, sums);
    }
  }

  // At most one for each rank of the smallest node, which would be the last to finish anyway.
  int stripes_for(std::size_t bytes) const {
    const std::size_t worthwhile = bytes / (plan_.team.size() * kMinChunk * kBlockBytes);
    return std::clamp<std::size_t>(worthwhile, 1, lane_.group() ? lane_.nodes().smallest() : 1);
  }

  void reduce_by_slabs(const Part& all) {
    const int largest = lane_.group() ? lane_.nodes().largest() : 1;
    // If few ranks have a stripe, the others still share the node's sum, by an all-reduce. Each
    // then holds the whole slab.
    const bool scatters = 2 * stripes_for(all.bytes) > largest;
    const int stripes = stripes_for(scatters ? all.bytes : std::min(all.bytes, kMaxStripe));
    const std::size_t most = largest == 1 ? kLoneSlab : kMaxStripe * (scatters ? stripes : 1);
    const std::size_t joined = joined_bytes(plan_.threads, plan_.team.size(), kBlockBytes,
                                            largest > 1, scatters ? stripes : 1);
    for (Ranges slabs : slabs_of(all.bytes, most, kBlockBytes, joined)) {
      const std::size_t begin = slabs.front().begin;
      const Part part(all.in, all.out, {Range{begin, total(slabs)}});
      for (Range& slab : slabs) slab.begin -= begin;
      if (node_) {
        reduce_by_levels(part, slabs, stripes, scatters);
      } else {
        RoundingRing<T>(plan_, part.in, part.out, slabs).run();
      }
    }
  }

  void reduce_by_levels(const Part& all, const Ranges& slabs, int stripes, bool scatters) {
    const auto shares_of = [&](Range slab) {
      return lane_.nodes().consecutive({0, slab.bytes}, stripes, kBlockBytes).shares;
    };
    const auto own_of = [&](const Shares& shares) {
      return node_->rank() < stripes ? shares[node_->rank()][0] : Range{};
    };
    const std::size_t room = scatters ? own_of(shares_of(slabs[0])).bytes : slabs[0].bytes;
    char* const memory = plan_.workspace.node_sum.take(slabs.size() * room);
    Pieces sums;  // this rank's stripe of each slab
    Ranges stripe_of;
    for (const Range slab : slabs) {
      const Selection in(all.in, {slab});
      const Shares shares = shares_of(slab);
      const Range own = own_of(shares);
      char* const to = memory + stripe_of.size() * room;
      if (scatters) {
        lane_.shared().reduce_scatter(in, to, plan_.fold.partial(), shares, true);
      } else {
        lane_.shared().run(in, {to, slab.bytes}, plan_.fold.partial());
      }
      stripe_of.push_back({sums.bytes(), own.bytes});
      sums.append(scatters ? to : to + own.begin, own.bytes);
    }
    if (sums.bytes() > 0) RoundingRing<T>(plan_, sums, sums, stripe_of).run();
    for (std::size_t i = 0; i < slabs.size(); ++i) {
      char* const own = stripe_of[i].bytes ? sums.find(stripe_of[i].begin).first : memory;
      shared_allgather(*node_, shares_of(slabs[i]), own, true, Selection(all.out, {slabs[i]}),
                       slabs[i].bytes);
    }
  }

  Lane& lane_;
  const Reduction& reduction_;
  SharedGroup* node_;  // null if this rank is a node by itself
  RingPlan<T> plan_;
};

}  // namespace

std::size_t divided_segment(std::size_t blocks, std::size_t item, std::size_t nodes,
                            std::size_t ranks, std::size_t threads, int width) {
  if (blocks < kMinDividedBlocks || threads == 1) return 0;
  const std::size_t block_bytes = kBlock * item;
  const std::size_t most = ranks == 1 ? kLoneSlab : ranks * kMaxStripe;
  const std::size_t joined = joined_bytes(threads, nodes, block_bytes, ranks > 1, ranks);
  std::size_t shortest = SIZE_MAX;
  for (Ranges slabs : slabs_of(blocks * block_bytes, most, block_bytes, joined)) {
    for (Range& slab : slabs) slab = slab.chunk(ranks - 1, ranks, block_bytes);
    RingLayout layout(slabs, nodes, block_bytes);
    if (!layout.cut_for_threads(threads, kMaxSegmentBytes / record_bytes(width))) return 0;
    shortest = std::min(shortest, layout.longest_segment());
  }
  return shortest;
}

void allreduce(Lane& lane, Workspace& workspace, const Reduction& reduction, const Pieces& in,
               const Pieces& out) {
  // A node that flushed subnormal numbers could find other widths than the rest.
  const StandardArithmetic standard;
  const ZeroSkipping::Scope skipping(lane.channel().zeros);
  if (reduction.dtype == Dtype::float32) {
    Allreduce<float>(lane, workspace, reduction).run(in, out);
  } else {
    Allreduce<double>(lane, workspace, reduction).run(in, out);
  }
}

}  // namespace paropt::tolerance
