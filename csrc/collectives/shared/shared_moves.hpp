// Collectives that move bytes among the ranks of a node, in the records of shared_group.hpp.
//
// Long buffers are copied directly between the processes, where that succeeds. Otherwise
// they take a record for each window: a rank fills one of its two while the others read the other.
//
// All are collective over the group, and throw TimedOut, or Mismatch if the sizes differ.
#pragma once

#include "collectives/algorithms/team.hpp"
#include "shared_group.hpp"

namespace paropt {

void shared_broadcast(SharedGroup& group, int root, char* data, std::size_t bytes);

// Give every rank all shares of `data`. This rank's share is packed in `own`, or is in its place if
// that is null. The ranks compare `checked`. One that `receives` nothing only gives its share.
void shared_allgather(SharedGroup& group, const Shares& shares, const char* own, char* data,
                      std::size_t checked, bool receives = true);

// The same into several arrays. Unless it is `packed`, `own` is a vector with the share in its
// place.
void shared_allgather(SharedGroup& group, const Shares& shares, const char* own, bool packed,
                      const Pieces& data, std::size_t checked, bool receives = true);

// As tree_gather and tree_scatter.
void shared_gather(SharedGroup& group, int root, const char* own, char* all, std::size_t bytes);
void shared_scatter(SharedGroup& group, int root, const char* all, char* own, std::size_t bytes);

// Move a range of `in` to each other rank, and one from each to `out`. Returns the length from
// which parts have not been moved, the same on all ranks. Throws std::runtime_error where any part
// has an unexpected length.
std::size_t shared_alltoall(SharedGroup& group, const char* in, const Ranges& given, char* out,
                            const Ranges& taken);

}  // namespace paropt
