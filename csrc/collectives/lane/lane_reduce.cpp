// The reductions of a lane; the contract is in lane.hpp.
//
// hierarchical: three steps, which a ring overlaps. All ranks of a node sum it through
// shared memory. The team of each stripe (nodes.hpp) reduces that between the nodes. Then all ranks
// of a node copy the stripes from each other. A reduce-scatter stops in the middle, with the same
// bits: the ring has the same chunks in both, and the other orders of addition depend on no chunks.
//
// Algorithms that would round 16-bit floats at every hop widen them to float32, a piece at a time.
// hierarchical_narrow rounds the sum of a node instead, which halves the bytes between nodes.
#include "collectives/algorithms/recursive_doubling.hpp"
#include "collectives/algorithms/ring_allreduce.hpp"
#include "collectives/shared/shared_gossip.hpp"
#include "collectives/shared/shared_moves.hpp"
#include "lane.hpp"

namespace paropt {
namespace {

// Elements widened at a time. It keeps the two lanes of a communicator below 8 MB in all.
constexpr std::size_t kPiece = 64 * 1024;
constexpr std::size_t kShort = 16 * 1024;  // bytes for which only latencies count
constexpr std::size_t kOverlapped = 1024;  // bytes per rank that outweigh a synchronization

// The product of one node may be out of the range of float16 although that of all nodes is not.
bool widens(Algorithm algorithm, const Fold& fold) {
  return fold.is_narrow() && algorithm != Algorithm::ring && algorithm != Algorithm::shared &&
         (algorithm != Algorithm::hierarchical_narrow || fold.op == Op::prod);
}

// A mean of 16-bit floats is divided in the node, or its sum could overflow float16.
Fold in_node(const Fold& fold) { return fold.is_narrow() ? fold : fold.partial(); }
Fold between_nodes(const Fold& fold) { return fold.is_narrow() ? fold.partial() : fold; }

}  // namespace

// The ring takes a range for each rank, and the others a single one.
void Lane::reduce_stripes(const Stripes& stripes, Algorithm algorithm, const Fold& fold,
                          const char* in, char* out) {
  if (algorithm == Algorithm::ring) {
    ring_reduce_scatter(channel_, stripes, fold, in, {out});
    return ring_allgather(channel_, stripes, fold.dtype, out);
  }
  const auto run = algorithm == Algorithm::halving_doubling ? halving_doubling : recursive_doubling;
  for (const Stripe& stripe : stripes) run(channel_, stripe.team, stripe.ranges[0], fold, in, out);
}

// The ring needs one chunk per step, so the node works on that while the previous one travels.
void Lane::reduce_overlapped(const Striping& striping, const Pieces& in, char* sums,
                             const Pieces& out, const Fold& fold) {
  ring_reduce_scatter(channel_, striping.own, fold, sums, {sums}, [&](int node) {
    shared_->reduce_scatter(in, sums, fold.partial(), striping.shares_of(node), false);
  });
  ring_allgather(channel_, striping.own, fold.dtype, sums, [&](int node) {
    shared_allgather(*group_, striping.shares_of(node), sums, false, out, out.bytes());
  });
}

// The vector `sums`, which may be `out`, has this rank's stripes meanwhile.
void Lane::reduce_by_levels(const Pieces& in, char* sums, const Pieces& out, const Fold& fold) {
  const std::size_t bytes = in.bytes();
  const SizeRange& range = range_of(bytes);
  const Algorithm between = fold.is_narrow() ? Algorithm::ring : range.between;
  const Striping striping = between == Algorithm::ring
                                ? nodes_.by_parts(chunks_of({0, bytes}, size(), fold.item()))
                                : nodes_.consecutive({0, bytes}, range.stripes, fold.item());
  // Not with a node far above the mean: every step would last as long as its chunk takes.
  const bool even = 4 * nodes_.largest() * nodes_.count() <= 5 * size();
  if (between == Algorithm::ring && even && !fold.is_narrow() && bytes >= kOverlapped * size()) {
    return reduce_overlapped(striping, in, sums, out, fold);
  }
  // Ranks without a stripe share the sums too, by an all-reduce.
  if (striping.shares.back().empty()) {
    shared_->run(in, {sums, bytes}, in_node(fold));
  } else {
    shared_->reduce_scatter(in, sums, in_node(fold), striping.shares, false);
  }
  reduce_stripes(striping.own, between, between_nodes(fold), sums, sums);
  shared_allgather(*group_, striping.shares, sums, false, out, bytes);
}

void Lane::reduce_widened(Algorithm algorithm, const char* in, char* out, std::size_t bytes,
                          const Fold& fold) {
  const std::size_t n = bytes / 2;
  char* const memory = wide_.take(std::min(n, kPiece) * sizeof(float));
  float* const wide = reinterpret_cast<float*>(memory);
  for (std::size_t begin = 0; begin < n; begin += kPiece) {
    const std::size_t count = std::min(kPiece, n - begin);
    fold.widen(wide, in + 2 * begin, count);
    reduce(algorithm, memory, memory, count * sizeof(float), {Dtype::float32, fold.op, 1});
    fold.narrow(out + 2 * begin, wide, count);
  }
}

void Lane::reduce(Algorithm algorithm, const char* in, char* out, std::size_t bytes,
                  const Fold& fold) {
  if (needs_group(algorithm) && on_one_node()) return shared_->run(in, out, bytes, fold);
  if (widens(algorithm, fold)) return reduce_widened(algorithm, in, out, bytes, fold);
  if (is_hierarchical(algorithm)) return reduce_by_levels({in, bytes}, out, {out, bytes}, fold);
  // Two ranks get the ring's sum from the ring's bytes in half its latencies. A lane without a
  // group may meet the Python reference on the other rank.
  const bool at_once =
      size() == 2 && group_ && bytes <= kShort && fold.commutes() && !fold.is_narrow();
  if (at_once || algorithm == Algorithm::recursive_doubling) {
    return recursive_doubling(channel_, all_, {0, bytes}, fold, in, out);
  }
  const int chunks = algorithm == Algorithm::ring ? size() : 1;
  reduce_stripes({{all_, chunks_of({0, bytes}, chunks, fold.item())}}, algorithm, fold, in, out);
}

void Lane::allreduce(Algorithm algorithm, const char* in, char* out, std::size_t bytes, Dtype dtype,
                     Op op) {
  reduce(algorithm, in, out, bytes, {dtype, op, op == Op::mean ? size() : 1});
}

void Lane::average_pieces(Algorithm algorithm, const Pieces& in, const Pieces& out, Dtype dtype) {
  const Fold fold{dtype, Op::mean, size()};
  const Range whole{0, in.bytes()};
  if (needs_group(algorithm) && on_one_node()) return shared_->run(in, out, fold);
  const bool is_flat = in.is_contiguous() && out.is_contiguous();
  const bool is_ring = algorithm == Algorithm::ring && whole.bytes > kShort && !is_flat;
  if (is_ring && out.is_plain()) return ring_allreduce(channel_, all_, fold, in, out, out);
  char* const sums = out.is_contiguous() ? out.find(0).first : sums_.take(whole.bytes);
  if (is_ring) return ring_allreduce(channel_, all_, fold, in, {sums, whole.bytes}, out);
  if (is_hierarchical(algorithm)) return reduce_by_levels(in, sums, out, fold);
  reduce(algorithm, threads().view(in, whole, sums), sums, whole.bytes, fold);
  threads().write(out, whole, sums);
}

void Lane::scatter_by_levels(const char* in, char* out, std::size_t bytes, const Fold& fold) {
  Striping striping = nodes_.by_parts(chunks_of({0, bytes}, size(), fold.item()));
  char* const sums = sums_.take(total(striping.shares[group_->rank()]));
  shared_->reduce_scatter({in, bytes}, sums, in_node(fold), striping.shares, true);
  std::size_t at = 0;
  for (Stripe& stripe : striping.own) {
    stripe.ranges = packed(stripe.ranges, at);
    at = stripe.ranges.back().end();
  }
  if (fold.is_narrow() || range_of(bytes).between == Algorithm::ring) {
    return ring_reduce_scatter(channel_, striping.own, between_nodes(fold), sums, {sums, out});
  }
  for (const Stripe& stripe : striping.own) {
    halving_reduce_scatter(channel_, stripe.team, stripe.ranges, fold, sums, sums, out);
  }
}

void Lane::reduce_scatter(Algorithm algorithm, const char* in, char* out, std::size_t bytes,
                          Dtype dtype, Op op) {
  const Fold fold{dtype, op, op == Op::mean ? size() : 1};
  const Ranges parts = chunks_of({0, bytes}, size(), fold.item());
  const Range own = parts[rank()];
  // The ranks of the smallest node pay the latencies for each of their stripes.
  const bool is_short = bytes <= kShort * (nodes_.largest() / nodes_.smallest());
  if (needs_group(algorithm) && on_one_node()) {
    shared_->reduce_scatter({in, bytes}, out, fold, as_shares(parts), true);
  } else if (widens(algorithm, fold) || (is_hierarchical(algorithm) && is_short)) {
    char* const whole = sums_.take(bytes);
    reduce(algorithm, in, whole, bytes, fold);
    threads().copy(copy_own, out, whole + own.begin, own.bytes);
  } else if (is_hierarchical(algorithm)) {
    scatter_by_levels(in, out, bytes, fold);
  } else if (algorithm == Algorithm::ring) {
    char* const passing = size() > 2 && !fold.is_narrow() ? sums_.take(own.bytes) : nullptr;
    ring_reduce_scatter(channel_, {{all_, parts}}, fold, in, {nullptr, out, passing});
  } else {
    halving_reduce_scatter(channel_, all_, parts, fold, in, sums_.take(size() > 2 ? bytes : 0),
                           out);
  }
}

void Lane::mix(const char* in, char* out, std::size_t n, Dtype dtype,
               const Neighborhood& neighborhood) {
  const auto run = [&](auto* to) {
    const auto* from = reinterpret_cast<const std::remove_pointer_t<decltype(to)>*>(in);
    if (neighborhood.shared && on_one_node()) {
      shared_gossip(*group_, ++shared_mixes_, from, to, n, neighborhood);
    } else {
      neighbor_exchange(channel_, from, to, n, neighborhood);
    }
  };
  dtype == Dtype::float32 ? run(reinterpret_cast<float*>(out))
                          : run(reinterpret_cast<double*>(out));
}

}  // namespace paropt
