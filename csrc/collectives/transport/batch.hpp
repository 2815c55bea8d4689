// Messages to and from any ranks that are all posted at once.
#pragma once

#include <vector>

#include "channel.hpp"

namespace paropt {

// A buffer travels in pieces of `piece` bytes. The last one is shorter, if need be empty, so that
// the receiver notices any other length than it expects.
struct Batch {
  Batch(MPI_Comm comm, std::size_t piece, int tag) : comm(comm), piece(piece), tag(tag) {
    transfers.reserve(8);
    counts().rounds += 1;
  }
  Batch(const Channel& channel, std::size_t piece)
      : Batch(channel.comm, piece, channel.tags.collective) {}

  void send(int to, const char* data, std::size_t bytes) {
    for (std::size_t at = 0; at <= bytes; at += piece) {
      transfers.emplace_back().send(comm, to, tag, data + at, std::min(piece, bytes - at));
    }
  }

  void receive(int from, char* data, std::size_t bytes) {
    for (std::size_t at = 0; at <= bytes; at += piece) {
      transfers.emplace_back().receive(comm, from, tag, data + at, std::min(piece, bytes - at));
    }
  }

  void wait(Waiting& waiting) {
    for (Transfer& transfer : transfers) transfer.wait(waiting);
  }

  MPI_Comm comm;
  std::size_t piece;
  int tag;
  std::vector<Transfer> transfers;
};

}  // namespace paropt
