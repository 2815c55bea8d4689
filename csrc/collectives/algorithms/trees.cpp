// The contract is in trees.hpp.
#include "trees.hpp"

#include "collectives/transport/batch.hpp"
#include "fold.hpp"

namespace paropt {
namespace {

constexpr std::size_t kMinSegment = 32 * 1024;

// Places count from the root, which has place 0.
struct Tree {
  const Team& team;
  int root;
  int place = team.after(-root);
  int parent = 0;
  std::vector<int> children = {};

  int rank(int any_place) const { return team.ranks[(root + any_place) % team.size()]; }
  // In a binomial tree, a place and all below it are so many consecutive places.
  std::size_t span(int any_place) const {
    return any_place ? std::min(any_place & -any_place, team.size() - any_place) : team.size();
  }
};

Tree binomial_tree(const Team& team, int root) {
  Tree tree{team, root};
  tree.parent = tree.place & (tree.place - 1);
  for (std::size_t distance = 1; distance < tree.span(tree.place); distance *= 2) {
    tree.children.insert(tree.children.begin(), tree.place + distance);  // the largest first
  }
  return tree;
}

Tree regular_tree(const Team& team, int root, int fan_out) {
  Tree tree{team, root};
  tree.parent = (tree.place - 1) / fan_out;
  const int first = tree.place * fan_out + 1;
  for (int child = first; child < std::min(first + fan_out, team.size()); ++child) {
    tree.children.push_back(child);
  }
  return tree;
}

bool travel_together(const Team& team, std::size_t bytes) {
  return team.size() > 8 && bytes <= 2048;
}

void send_to(Channel& channel, int rank, const char* data, std::size_t bytes) {
  Batch batch(channel, channel.one_way());
  batch.send(rank, data, bytes);
  batch.wait(channel.waiting);
}

void receive_from(Channel& channel, int rank, char* data, std::size_t bytes) {
  Batch batch(channel, channel.one_way());
  batch.receive(rank, data, bytes);
  batch.wait(channel.waiting);
}

}  // namespace

void tree_broadcast(Channel& channel, const Team& team, int root, char* data, std::size_t bytes) {
  const std::size_t size = team.size();
  const bool whole = size == 2 || bytes <= 2 * kMinSegment;
  const Tree tree = !whole ? regular_tree(team, root, bytes >= size * kMinSegment ? 1 : 2)
                    : size <= 4 && bytes <= 4096 ? regular_tree(team, root, 3)
                                                 : binomial_tree(team, root);
  const std::size_t length =
      whole ? channel.one_way()
            : std::min(channel.segment(1), std::max(kMinSegment, bytes / (16 * size)));
  const std::size_t items = bytes / length + 1, window = std::min(items, kMaxWindow);
  const std::size_t edges = 1 + tree.children.size();
  std::vector<Transfer> transfers(window * edges);
  for (std::size_t t = 0, next = 0; t < items; ++t) {
    for (; tree.place > 0 && next < std::min(items, t + window); ++next) {
      const Range piece = Range{0, bytes}.segment(next, length);
      transfers[next % window * edges].receive(channel.comm, tree.rank(tree.parent),
                                               channel.tags.collective, data + piece.begin,
                                               piece.bytes);
    }
    const Range piece = Range{0, bytes}.segment(t, length);
    Transfer* transfer = &transfers[t % window * edges];
    transfer->wait(channel.waiting);
    for (const int child : tree.children) {
      (++transfer)->wait(channel.waiting);
      transfer->send(channel.comm, tree.rank(child), channel.tags.collective, data + piece.begin,
                     piece.bytes);
    }
  }
  for (Transfer& transfer : transfers) transfer.wait(channel.waiting);
  counts().rounds += 1;
}

void tree_gather(Channel& channel, const Team& team, int root, const char* own, char* all,
                 std::size_t bytes) {
  const bool together = travel_together(team, bytes);
  if (!together && team.own != root) return send_to(channel, team.ranks[root], own, bytes);
  Batch batch(channel, channel.one_way());
  if (!together) {
    for (int other = 0; other < team.size(); ++other) {
      if (other != root) batch.receive(team.ranks[other], all + other * bytes, bytes);
    }
    copy_own(all + root * bytes, own, bytes);
    return batch.wait(channel.waiting);
  }
  const Tree tree = binomial_tree(team, root);
  const std::size_t below = tree.span(tree.place) * bytes;
  char* const parts = channel.scratch(below);
  for (const int child : tree.children) {
    batch.receive(tree.rank(child), parts + (child - tree.place) * bytes, tree.span(child) * bytes);
  }
  copy_own(parts, own, bytes);
  batch.wait(channel.waiting);
  if (tree.place > 0) return send_to(channel, tree.rank(tree.parent), parts, below);
  std::rotate_copy(parts, parts + below - root * bytes, parts + below, all);
}

void tree_scatter(Channel& channel, const Team& team, int root, const char* all, char* own,
                  std::size_t bytes) {
  const bool together = travel_together(team, bytes);
  if (!together && team.own != root) return receive_from(channel, team.ranks[root], own, bytes);
  Batch batch(channel, channel.one_way());
  if (!together) {
    for (int other = 0; other < team.size(); ++other) {
      if (other != root) batch.send(team.ranks[other], all + other * bytes, bytes);
    }
    copy_own(own, all + root * bytes, bytes);
    return batch.wait(channel.waiting);
  }
  const Tree tree = binomial_tree(team, root);
  const std::size_t below = tree.span(tree.place) * bytes;
  char* const parts = channel.scratch(below);
  if (tree.place > 0) {
    receive_from(channel, tree.rank(tree.parent), parts, below);
  } else {
    std::rotate_copy(all, all + root * bytes, all + below, parts);
  }
  for (const int child : tree.children) {
    batch.send(tree.rank(child), parts + (child - tree.place) * bytes, tree.span(child) * bytes);
  }
  copy_own(own, parts, bytes);
  batch.wait(channel.waiting);
}

void bruck_alltoall(Channel& channel, const Team& team, const char* in, const Ranges& parts,
                    char* out) {
  const std::size_t bytes = parts[0].bytes, all = team.size() * bytes;
  char *const by_distance = channel.scratch(2 * all), *const given = by_distance + all;
  for (int distance = 0; distance < team.size(); ++distance) {
    copy_own(by_distance + distance * bytes, in + parts[team.after(distance)].begin, bytes);
  }
  for (int hop = 1; hop < team.size(); hop *= 2) {
    Ranges moving;
    for (int run = 1; run * hop < team.size(); run += 2) {
      moving.push_back(Range{0, all}.segment(run, hop * bytes));
    }
    for_window(moving, {0, all}, [&](Range run, std::size_t at) {
      copy_own(given + at, by_distance + run.begin, run.bytes);
    });
    Batch batch(channel, channel.duplex());
    batch.send(team.ranks[team.after(hop)], given, total(moving));
    batch.receive(team.ranks[team.after(-hop)], out, total(moving));
    batch.wait(channel.waiting);
    for_window(moving, {0, all}, [&](Range run, std::size_t at) {
      copy_own(by_distance + run.begin, out + at, run.bytes);
    });
  }
  for (int distance = 0; distance < team.size(); ++distance) {
    copy_own(out + team.after(-distance) * bytes, by_distance + distance * bytes, bytes);
  }
}

void dissemination_barrier(Channel& channel, const Team& team) {
  const int tag = channel.tags.barrier;
  for (int distance = 1; distance < team.size(); distance *= 2) {
    Transfer send, receive;
    send.send(channel.comm, team.ranks[team.after(distance)], tag, nullptr, 0);
    receive.receive(channel.comm, team.ranks[team.after(-distance)], tag, nullptr, 0);
    receive.wait(channel.waiting);
    send.wait(channel.waiting);
    counts().rounds += 1;
  }
}

}  // namespace paropt
