// The messages of a lane: how long they may be, and how many are in flight.
#pragma once

#include <algorithm>

#include "base/common.hpp"
#include "collectives/algorithms/threaded_sums.hpp"
#include "transfer.hpp"
#include "zero_skipping.hpp"

namespace paropt {

constexpr std::size_t kMaxMessage = 1 << 30;
constexpr std::size_t kMaxWindow = ZeroSkipping::kSlots;
constexpr std::size_t kMaxFragments = 40;  // UCX receives longer segments in place

struct MessageLimits {
  std::size_t segment_bytes;       // of a message that is folded or passed on
  std::size_t duplex_bytes;        // of any message while others travel in the opposite direction
  std::size_t max_count;           // elements of any message
  std::size_t fragment_bytes = 0;  // if not 0, see paropt_hpc.comm.core.message_sizes
};

// Their values come from paropt_hpc.comm.core.tags.
struct Tags {
  int collective = 0;
  int barrier = 0;
  int neighbors = 0;
  int neighbor_bytes = 0;
};

struct Channel {
  MPI_Comm comm;
  Waiting& waiting;
  MessageLimits limits;
  Tags tags;
  bool has_two_ranks = false;
  char* lent = nullptr;  // memory that is free while messages travel
  std::size_t lent_bytes = 0;
  Buffer own = {};
  ThreadLimits threads = {};  // for the sums of what arrives
  ZeroSkipping zeros = {};

  // The limit for the messages of a buffer of that length. Two ranks each send before they receive,
  // so on their one connection the answer to a long message precedes the data of the other
  // direction.
  std::size_t duplex_bytes(std::size_t length) const {
    return has_two_ranks && length > 4 * limits.duplex_bytes ? kMaxMessage : limits.duplex_bytes;
  }
  // Bytes of a segment. That of 16-bit floats has half as many, to leave room for float32 sums.
  std::size_t segment(std::size_t item, std::size_t length = SIZE_MAX, bool narrow = false) const {
    const std::size_t bytes = std::min({limits.segment_bytes, duplex_bytes(length), kMaxMessage});
    return std::clamp<std::size_t>(bytes / (narrow ? 4 : item), 1, limits.max_count) * item;
  }
  // Bytes of the longest message that is only moved.
  std::size_t one_way() const { return std::min(limits.max_count, kMaxMessage); }
  std::size_t duplex(std::size_t length = SIZE_MAX) const {
    return std::min(one_way(), duplex_bytes(length));
  }
  // A swap may share its connections with those of other threads.
  std::size_t swapped() const { return duplex(0); }

  char* scratch(std::size_t bytes) { return bytes <= lent_bytes ? lent : own.take(bytes); }

  // The length of the messages into which a segment is cut unless it is packed. It is even, unlike
  // a packed length. The last message is shorter, so that ranks with unequal sizes notice.
  std::size_t fragment(std::size_t bytes) const {
    const std::size_t most = limits.fragment_bytes;
    if (bytes <= most || bytes > kMaxFragments * most) return bytes;
    return 64 * (bytes / (64 * ceil_div(bytes, most)) + 1);
  }
};

// The number of segments in flight in each direction.
inline std::size_t window_for(std::size_t segment) {
  constexpr std::size_t kInFlight = 1024 * 1024;
  return segment * kMaxWindow <= kInFlight ? kMaxWindow
                                           : std::max<std::size_t>(2, kInFlight / segment);
}

struct Nothing {
  void operator()(std::size_t) const {}
};

}  // namespace paropt
