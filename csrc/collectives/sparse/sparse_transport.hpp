// The collectives of the sparse all-reduce on a lane, for messages whose lengths only their senders
// know.
//
// A short body travels in one round with its length, since a receiver can provide room for it in
// advance. The ranks of a node pass their frames to its leader in shared memory, and the leaders
// exchange them. Long bodies follow by the lane's all-gather. Either way a body reaches a node
// once.
#pragma once

#include "collectives/lane/lane.hpp"
#include "sparse_allreduce.hpp"

namespace paropt {

class LaneTransport final : public SparseTransport {
 public:
  explicit LaneTransport(Lane& lane);

  int rank() const override { return lane_.rank(); }
  int size() const override { return lane_.size(); }
  const Frames& announce(Frame own, std::size_t head_bytes) override;
  void gather_bodies() override;
  std::vector<MessageBytes> alltoall(const std::uint8_t* in, const Ranges& given) override;
  void allreduce(void* dense, std::size_t n, std::size_t item) override;
  // As alltoall(), but collective over a team only. Nothing is sent to this rank itself.
  std::vector<MessageBytes> swap(const Team& team, const std::vector<MessageBytes>& given);

  Algorithm dense_algorithm = Algorithm::ring;

  // Bytes as paropt_hpc.comm.network.traffic counts them, and collectives, since the caller reset
  // them.
  struct Usage {
    std::uint64_t sent = 0, received = 0, rounds = 0;
  } usage;

 private:
  void collect_in_node(SharedGroup& group);
  void exchange_among_leaders();
  void spread_in_node(SharedGroup& group);
  void read_frames(int end_node);
  std::size_t room_for(int first_node, int end_node) const;

  Lane& lane_;
  SharedGroup* group_;  // null if each rank counts as a node
  Team leaders_;
  std::size_t max_short_body_;
  // Nodes are numbered from this rank's own on, which is the order in which their frames arrive.
  std::vector<int> ranks_in_order_;
  std::vector<std::size_t> ranks_before_;  // by node, and after the last

  // Of the last announce().
  Frame own_ = {};
  std::size_t head_bytes_ = 0;
  std::uint8_t* arrived_ = nullptr;
  std::size_t arrived_bytes_ = 0;
  std::vector<std::size_t> bytes_before_;  // by node, as far as the frames have been read
  Frames frames_;

  Buffer short_, long_, lengths_;
};

}  // namespace paropt
