// Collectives on messages whose lengths only their senders know.
#pragma once

#include <array>
#include <memory>

#include "collectives/lane/lane.hpp"
#include "sparse_transport.hpp"

namespace paropt {

struct Span {
  const char* data;
  std::size_t bytes;
};

struct Arrived {
  std::shared_ptr<const char> memory;  // keeps the messages alive
  std::vector<Span> messages;
};

// All are collective, and throw as those of a lane do. Their memory is used again only when no
// result refers to it, so a message that has arrived can be passed on.
class Ragged {
 public:
  Ragged(Lane& lane, LaneTransport& frames) : lane_(lane), frames_(frames) {}

  Arrived allgather(Span own);
  // If all ranks know the lengths.
  Arrived allgather(const char* own, const Ranges& parts);
  // On one node: leave the messages in shared memory, as SharedGroup::share does.
  Arrived share(Span own);
  Arrived alltoall(const std::vector<Span>& given);
  // The result has a message for each source.
  Arrived with_neighbors(Span own, const Neighborhood& neighborhood);

  std::size_t memory() const;

 private:
  // Room for messages in these places, and its start.
  std::pair<Arrived, char*> room_for(const Ranges& parts);

  struct Block {
    std::shared_ptr<char> memory;
    std::size_t bytes = 0;
  };

  Lane& lane_;
  LaneTransport& frames_;
  std::array<Block, 4> blocks_;
  Buffer lengths_;
};

}  // namespace paropt
