// The contract is in lane.hpp.
#include "lane.hpp"

#include <numeric>
#include <utility>

namespace paropt {
namespace {

Team all_ranks(MPI_Comm comm) {
  int rank = 0, size = 0;
  MPI_CHECK(MPI_Comm_rank(comm, &rank));
  MPI_CHECK(MPI_Comm_size(comm, &size));
  Team team{std::vector<int>(size), rank};
  std::iota(team.ranks.begin(), team.ranks.end(), 0);
  return team;
}

}  // namespace

Lane::Lane(MPI_Comm comm, std::vector<std::vector<int>> nodes, std::shared_ptr<SharedGroup> group,
           MessageLimits limits, Tags tags)
    : group_(std::move(group)),
      channel_{comm, group_ ? group_->waiting : without_group_, limits, tags},
      all_(all_ranks(comm)),
      nodes_(std::move(nodes), all_.own) {
  channel_.has_two_ranks = size() == 2;
  if (group_) {
    shared_ = std::make_unique<SharedAllreduce>(*group_);
    waiting().crowded = !group_->own_core() && !on_one_node();
    channel_.threads = group_->threads();
    channel_.lent = group_->scratch(group_->rank());
    channel_.lent_bytes = group_->scratch_bytes();
  }
}

const SizeRange& Lane::range_of(std::size_t bytes) const {
  std::size_t index = 0;
  while (index + 1 < plan.size() && bytes > plan[index].limit) ++index;
  return plan.at(index);
}

Algorithm Lane::choose(std::size_t bytes, Dtype dtype) const {
  const SizeRange& range = range_of(bytes);
  return is_narrow(dtype) ? range.narrow : range.algorithm;
}

bool Lane::can_run(Algorithm algorithm) const {
  if (algorithm == Algorithm::shared) return on_one_node();
  return algorithm != Algorithm::mpi && (group_ || !needs_group(algorithm));
}

const Shares& Lane::as_shares(const Ranges& parts) {
  shares_.resize(parts.size());
  for (std::size_t i = 0; i < parts.size(); ++i) shares_[i].assign(1, parts[i]);
  return shares_;
}

SharedAllreduce& Lane::shared() const {
  if (!shared_) {
    throw std::invalid_argument("the ranks of this node cannot share memory; use 'ring'");
  }
  return *shared_;
}

}  // namespace paropt
