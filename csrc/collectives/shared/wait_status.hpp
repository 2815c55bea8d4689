// Where each rank of a node is and whom it waits for, so that a timeout can name its cause.
//
// The rank that a wait is for may be healthy, and itself wait for another. So a rank in a long wait
// publishes its peer with a heartbeat, and a timeout follows these peers to one without a
// heartbeat.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "collectives/transport/waiting.hpp"
#include "shared_segment.hpp"

namespace paropt {

// A wait that has not ended.
struct Stall {
  int peer;            // negative if it is not known
  std::uint64_t call;  // the number of the collective; 0 for a message
  double timeout;
  bool in_background = false;  // progress threads may do the other ranks' part
};

class WaitTable {
 public:
  // Collective over `node`, which has the given `ranks` of a communicator of `size`. `operations`
  // are the names for enter(). Without shared memory it has a row for this rank only.
  WaitTable(MPI_Comm node, std::vector<int> ranks, int size, std::vector<std::string> operations);
  ~WaitTable();

  int rank() const { return rank_; }

  // Record that this rank begins or ends a collective.
  void enter(int operation);
  void leave();
  std::uint64_t calls() const;

  // Where the waits of the callers, or of the progress thread, show themselves.
  Heartbeat* heartbeat(bool in_background) const;
  // Show on all boards of this process that it is in some long wait.
  static void beat_everywhere();

  // What is known about the cause, as a clause of an error message. For a message it is empty if
  // the cause is the peer itself.
  std::string missing(Stall stall) const;

 private:
  struct Row;
  Row* row_of(int rank) const;  // null if it is not on this board
  std::optional<int> awaited_by(int rank, const Stall& stall) const;
  std::string last_seen(int rank) const;
  std::string absent(const Stall& stall, int cause) const;

  std::vector<int> ranks_;
  int rank_ = 0;
  int size_;
  std::vector<std::string> operations_;
  std::unique_ptr<SharedSegment> segment_;
  std::unique_ptr<Row> unshared_;
  Row* own_;
};

}  // namespace paropt
