// The collectives of a lane that only move bytes; the contract is in lane.hpp.
//
// What all ranks need crosses the link of a node once, and reaches its ranks through shared memory.
#include "collectives/algorithms/recursive_doubling.hpp"
#include "collectives/algorithms/ring_allreduce.hpp"
#include "collectives/algorithms/trees.hpp"
#include "collectives/shared/shared_moves.hpp"
#include "collectives/transport/batch.hpp"
#include "lane.hpp"

namespace paropt {
namespace {

// Bytes per rank from which the latencies of a ring no longer count.
constexpr std::size_t kLongPart = 32 * 1024;
// Shorter buffers to or from a root travel as messages, so that a sender need not wait for anyone.
constexpr std::size_t kMinShared = 8 * 1024;
// Beyond so many, a message to each rank takes longer than a logarithmic number of rounds.
constexpr int kManyRanks = 32;

}  // namespace

void Lane::barrier() {
  if (!on_one_node() && !has_levels()) return dissemination_barrier(channel_, all_);
  group_->synchronize();
  if (on_one_node()) return;
  if (group_->rank() == 0) dissemination_barrier(channel_, nodes_.team_of(0));
  group_->synchronize();
}

void Lane::broadcast(char* data, std::size_t bytes, int root) {
  if (on_one_node() && bytes >= kMinShared) return shared_broadcast(*group_, root, data, bytes);
  if (!has_levels()) return tree_broadcast(channel_, all_, root, data, bytes);
  const Nodes::Place source = nodes_.place_of(root);
  const int leader = source.local % group_->size();
  if (group_->rank() == leader) {
    tree_broadcast(channel_, nodes_.team_of(source.local), source.node, data, bytes);
  }
  if (bytes >= kMinShared) return shared_broadcast(*group_, leader, data, bytes);
  tree_broadcast(channel_, {nodes_.members(nodes_.own().node), group_->rank()}, leader, data,
                 bytes);
}

void Lane::gather_among(const Team& team, const Ranges& chunks, char* data) {
  // Three ranks take fewer steps in a ring.
  const bool ring =
      team.size() == 3 || (team.size() > 3 && total(chunks) >= kLongPart * team.size());
  ring ? ring_allgather(channel_, {{team, chunks}}, Dtype::uint8, data)
       : doubling_allgather(channel_, team, chunks, data);
}

// Short parts are sorted by node, so that those of a node travel in one message.
void Lane::gather_by_leaders(const char* own, char* all, const Ranges& parts) {
  Ranges sorted, of_nodes, here;
  std::size_t bytes = 0;
  for (int node = 0; node < nodes_.count(); ++node) {
    of_nodes.push_back({bytes, 0});
    for (const int member : nodes_.members(node)) {
      sorted.push_back(parts[member]);
      if (node == nodes_.own().node) here.push_back({bytes, parts[member].bytes});
      bytes += parts[member].bytes, of_nodes.back().bytes += parts[member].bytes;
    }
  }
  const bool in_order =
      std::equal(sorted.begin(), sorted.end(), parts.begin(),
                 [](Range a, Range b) { return a.begin == b.begin && a.bytes == b.bytes; });
  char* const data = in_order ? all : sums_.take(bytes);
  shared_allgather(*group_, as_shares(here), own, data, longest(parts), group_->rank() == 0);
  if (group_->rank() == 0) gather_among(nodes_.team_of(0), of_nodes, data);
  shared_broadcast(*group_, 0, data, bytes);
  for_window(sorted, {0, bytes}, [&](Range part, std::size_t at) {
    copy_own(all + part.begin, data + at, part.bytes);
  });
}

void Lane::allgather(const char* own, char* all, const Ranges& parts) {
  if (on_one_node()) return shared_allgather(*group_, as_shares(parts), own, all, longest(parts));
  if (has_levels() && total(parts) < kLongPart * size()) return gather_by_leaders(own, all, parts);
  threads().copy(copy_own, all + parts[rank()].begin, own, parts[rank()].bytes);
  if (!has_levels()) return gather_among(all_, parts, all);
  const Striping striping = nodes_.by_parts(parts);
  ring_allgather(channel_, striping.own, Dtype::uint8, all);
  shared_allgather(*group_, striping.shares, nullptr, all, longest(parts));
}

void Lane::gather(const char* own, char* all, std::size_t bytes, int root) {
  if (on_one_node() && bytes >= kMinShared) return shared_gather(*group_, root, own, all, bytes);
  tree_gather(channel_, all_, root, own, all, bytes);
}

void Lane::scatter(const char* all, char* own, std::size_t bytes, int root) {
  if (on_one_node() && bytes >= kMinShared) return shared_scatter(*group_, root, all, own, bytes);
  tree_scatter(channel_, all_, root, all, own, bytes);
}

// Whether the parts of all ranks have one length, so short that only their number counts. No rank
// can tell from its own parts.
bool Lane::all_parts_are_short(const Ranges& given, const Ranges& taken) {
  constexpr std::int64_t kShortPart = 256;
  const std::int64_t bytes = std::max(longest(given), longest(taken));
  const bool equal = total(given) + total(taken) == 2 * bytes * given.size();
  std::int64_t bounds[] = {equal ? bytes : kShortPart + 1, -bytes};
  char* const data = reinterpret_cast<char*>(bounds);
  allreduce(has_levels() ? Algorithm::hierarchical : Algorithm::recursive_doubling, data, data,
            sizeof bounds, Dtype::int64, Op::max);
  return bounds[0] == -bounds[1] && bounds[0] <= kShortPart;
}

void Lane::alltoall(const char* in, const Ranges& given, char* out, const Ranges& taken) {
  if (size() > kManyRanks && !on_one_node() && all_parts_are_short(given, taken)) {
    return bruck_alltoall(channel_, all_, in, given, out);
  }
  const auto keep_own = [&] {
    threads().copy(copy_own, out + taken[rank()].begin, in + given[rank()].begin,
                   given[rank()].bytes);
  };
  const std::size_t shortest_message =
      on_one_node() ? shared_alltoall(*group_, in, given, out, taken) : 0;
  if (std::max(longest(given), longest(taken)) < shortest_message) return keep_own();
  Batch batch(channel_, channel_.duplex());
  // Each starts after itself, so that the ranks do not all send to the same one first.
  for (int step = 1; step < size(); ++step) {
    const int to = all_.after(step);
    if (given[to].bytes >= shortest_message) batch.send(to, in + given[to].begin, given[to].bytes);
  }
  for (int step = 1; step < size(); ++step) {
    const int from = all_.after(-step);
    if (taken[from].bytes >= shortest_message) {
      batch.receive(from, out + taken[from].begin, taken[from].bytes);
    }
  }
  keep_own();
  batch.wait(waiting());
}

}  // namespace paropt
