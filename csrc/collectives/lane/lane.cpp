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
           LaneOptions options)
    : group_(std::move(group)),
      channel_{comm, group_ ? group_->waiting : without_group_, options.limits},
      all_(all_ranks(comm)),
      nodes_(std::move(nodes), all_.own),
      elsewhere_(std::move(options.elsewhere)) {
  channel_.has_two_ranks = size() == 2;
  if (group_) {
    shared_ = std::make_unique<SharedAllreduce>(*group_);
    channel_.lent = group_->scratch(group_->rank());
    channel_.lent_bytes = group_->scratch_bytes();
  }
  waiting().timeout = options.timeout;
  waiting().look = std::move(options.look);
  int level = MPI_THREAD_MULTIPLE;
  if (options.background) {
    waiting().spins = kSpinsSharedCores;
    waiting().awake = kAwakeInBackground;
    MPI_CHECK(MPI_Query_thread(&level));
  }
  if (level == MPI_THREAD_MULTIPLE) waiting().probed = comm;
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
  return algorithm < Algorithm::shared || (group_ && algorithm != Algorithm::mpi);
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

std::string Lane::explain(const std::string& reason) const {
  const std::string missing = group_ ? group_->missing() : "";
  std::string seconds = std::to_string(waiting().timeout);
  seconds.resize(std::min(seconds.size(), std::min(seconds.find('.'), seconds.size()) + 2));
  const std::string peer = waiting().peer < 0 ? "" : "rank " + std::to_string(waiting().peer);
  std::string text = reason + " within " + seconds + " s; ";
  if (!missing.empty()) {
    text += "missing: " + missing;
  } else if (!elsewhere_.empty()) {
    text += "all ranks of this node have arrived; missing: one or more of ranks " + elsewhere_ +
            ", on other nodes, whose progress is not known here";
    if (!peer.empty()) text += "; this one waits for " + peer;
  } else if (!peer.empty()) {
    text += "missing: " + peer + ", or a rank that it waits for";
  } else {
    text += "all ranks have arrived, but one no longer answers";
  }
  return text + "; raise PAROPT_TIMEOUT if they are only slow";
}

}  // namespace paropt
