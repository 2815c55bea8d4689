// The nodes of a communicator, and how their ranks divide a vector for the way between them.
//
// A vector is cut into stripes. On each node one rank handles a stripe, and these ranks are its
// team. So a link carries each byte for one rank only. A node with fewer ranks than there are
// stripes gives some ranks several, in ascending order.
#pragma once

#include <algorithm>
#include <vector>

#include "team.hpp"

namespace paropt {

struct Striping {
  Shares shares;  // of the ranks of this node: the ranges of all their stripes
  Stripes own;    // the stripes of this rank

  // After by_parts(): the shares in the parts of one node.
  Shares shares_of(int node) const {
    Shares found(shares.size());
    for (std::size_t local = 0; local < shares.size(); ++local) {
      for (std::size_t i = node; i < shares[local].size(); i += own[0].ranges.size()) {
        found[local].push_back(shares[local][i]);
      }
    }
    return found;
  }
};

class Nodes {
 public:
  // `members` has the ranks of each node, by local rank.
  Nodes(std::vector<std::vector<int>> members, int rank) : members_(std::move(members)) {
    for (int node = 0; node < count(); ++node) {
      const int size = size_of(node);
      ranks_before_.push_back(static_cast<int>(places_.size()));
      places_.resize(places_.size() + size);
      largest_ = std::max(largest_, size), smallest_ = node ? std::min(smallest_, size) : size;
    }
    for (int node = 0; node < count(); ++node) {
      for (int local = 0; local < size_of(node); ++local) {
        places_.at(members_[node][local]) = {node, local};
      }
    }
    own_ = places_.at(rank);
  }

  struct Place {
    int node;
    int local;
  };

  int count() const { return static_cast<int>(members_.size()); }
  int largest() const { return largest_; }
  int smallest() const { return smallest_; }
  Place own() const { return own_; }
  Place place_of(int rank) const { return places_[rank]; }
  const std::vector<int>& members(int node) const { return members_[node]; }

  // One rank of every node: the one with this local rank, or its stand-in.
  Team team_of(int local) const {
    Team team{std::vector<int>(count()), own_.node};
    for (int node = 0; node < count(); ++node) {
      team.ranks[node] = members_[node][local % size_of(node)];
    }
    return team;
  }

  // So many stripes of one range each.
  Striping consecutive(Range whole, int stripes, std::size_t item) const {
    Striping found{Shares(size_of(own_.node)), {}};
    for (int stripe = 0; stripe < stripes; ++stripe) {
      const Range range = whole.chunk(stripe, stripes, item);
      const int handler = stripe % size_of(own_.node);
      found.shares[handler].push_back(range);
      if (handler == own_.local) found.own.push_back({team_of(stripe), {range}});
    }
    return found;
  }

  // For a vector with a part for each rank. A stripe has a range for each node: the part of the
  // rank that handles it there, or nothing if that is a stand-in. The parts are dealt out to the
  // stripes in turn, so that these are about equally long.
  Striping by_parts(const Ranges& parts) const {
    Striping found{Shares(size_of(own_.node)), {}};
    Stripe next{{std::vector<int>(count()), own_.node}, Ranges(count())};
    for (int stripe = 0; stripe < largest_; ++stripe) {
      for (int node = 0; node < count(); ++node) {
        const int local = (stripe + largest_ - ranks_before_[node] % largest_) % largest_;
        const int rank = next.team.ranks[node] = members_[node][local % size_of(node)];
        next.ranges[node] = local < size_of(node) ? parts[rank] : Range{};
      }
      const int handler = places_[next.team.ranks[own_.node]].local;
      Ranges& share = found.shares[handler];
      share.insert(share.end(), next.ranges.begin(), next.ranges.end());
      if (handler == own_.local) found.own.push_back(next);
    }
    return found;
  }

 private:
  int size_of(int node) const { return static_cast<int>(members_[node].size()); }

  std::vector<std::vector<int>> members_;
  std::vector<int> ranks_before_;  // by node
  std::vector<Place> places_;      // by rank
  Place own_;
  int largest_ = 0;
  int smallest_ = 0;
};

}  // namespace paropt
