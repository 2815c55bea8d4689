// An exchange with neighbors in which a message is computed, sent and used segment by segment.
//
// A segment is used as soon as it has arrived, while its vectors are still in the cache. Until then
// the rank computes and sends further ones, so that a long latency is paid once. Neighbors on the
// same node read it from slots of shared memory, with the flags of shared/shared_gossip.hpp.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "base/pieces.hpp"
#include "collectives/lane/lane.hpp"
#include "collectives/shared/wait_status.hpp"

namespace paropt::gossip {

using Arrivals = std::vector<const char*>;  // a segment of each source

// All but the last of the `count` segments have `stride` bytes; the last has the rest.
struct Segments {
  const Pieces& outgoing;
  std::size_t stride, count;
  // Null, or room for the whole message of each source, which those on this node leave unused. With
  // it, `outgoing` must be one array.
  char* const* incoming;
  std::function<void(std::size_t)> produce;
  std::function<void(std::size_t, const Arrivals&)> consume;  // may overwrite what it has sent
  std::size_t ahead = 2;  // segments that are sent before the first of them is awaited
};

struct Entries {
  std::size_t first, n;
};

// Cuts `n` entries into segments of `length`, and joins these into the groups that the kernels take
// at once. A segment is too short for a team of threads, and the whole vector would leave the
// caches between the pass that writes a message and the one that reads the neighbors'.
class Partition {
 public:
  Partition(std::size_t n, std::size_t length, std::size_t threads);

  std::size_t length() const { return length_; }
  std::size_t count() const { return count_; }                         // of the segments
  std::size_t ahead() const { return 1 + ceil_div(count_, groups_); }  // a group travels in a pass
  bool begins_group(std::size_t t) const { return t == start_of(group_of(t)); }
  bool ends_group(std::size_t t) const { return t + 1 == start_of(group_of(t) + 1); }
  Entries segment(std::size_t t) const { return between(t, t + 1); }
  Entries group(std::size_t t) const {
    return between(start_of(group_of(t)), start_of(group_of(t) + 1));
  }

 private:
  std::size_t start_of(std::size_t group) const { return ceil_div(group * count_, groups_); }
  std::size_t group_of(std::size_t t) const { return t * groups_ / count_; }
  Entries between(std::size_t first, std::size_t end) const {
    return {first * length_, std::min(n_, end * length_) - first * length_};
  }

  std::size_t n_, length_, count_, groups_;
};

// How many of the `bytes` of a vector a segment should stand for at most; the same for neighbors.
std::size_t segment_limit(const Lane& lane, const Neighborhood& neighborhood, std::size_t bytes);

// Collective among neighbors. If neighborhood.shared is set, all ranks of a node must make equally
// many calls. Throws as Messages::wait does; MPI may then still use the `workspace`.
void run_pipeline(Lane& lane, const WaitTable& board, const Neighborhood& neighborhood,
                  const Segments& segments, Buffer& workspace);

// What the current wait of the lane is missing, as a clause of a message.
std::string silent_neighbor(const Lane& lane);

}  // namespace paropt::gossip
