// The contract is in sparse_transport.hpp.
#include "sparse_transport.hpp"

#include "collectives/shared/shared_moves.hpp"
#include "collectives/transport/batch.hpp"

namespace paropt {
namespace {

// Bytes of the short bodies of all ranks. Half of them are below Open MPI's eager limit for TCP.
constexpr std::size_t kAllShortBodies = 120 * 1024;
constexpr std::size_t kMinShortBody = 256;
constexpr int kRadix = 16;  // so many nodes take one round

std::uint8_t* bytes_at(char* data) { return reinterpret_cast<std::uint8_t*>(data); }
const char* chars_at(const std::uint8_t* data) { return reinterpret_cast<const char*>(data); }

}  // namespace

LaneTransport::LaneTransport(Lane& lane)
    : lane_(lane),
      group_(lane.group()),
      leaders_(group_ ? lane.nodes().team_of(0) : lane.all()),
      max_short_body_(std::max(kMinShortBody, kAllShortBodies / lane.size())),
      ranks_before_{0},
      frames_(lane.size()) {
  for (int step = 0; step < leaders_.size(); ++step) {
    const int node = leaders_.after(step);
    for (const int rank : group_ ? lane.nodes().members(node) : std::vector{node}) {
      ranks_in_order_.push_back(rank);
    }
    ranks_before_.push_back(ranks_in_order_.size());
  }
  if (group_ && group_->size() == 1) group_ = nullptr;
}

std::size_t LaneTransport::room_for(int first_node, int end_node) const {
  const std::size_t ranks = ranks_before_[end_node] - ranks_before_[first_node];
  return ranks * (kFrameWord + head_bytes_ + max_short_body_);
}

const Frames& LaneTransport::announce(Frame own, std::size_t head_bytes) {
  own_ = own, head_bytes_ = head_bytes;
  own_.has_body = own.has_body && own.body.size <= max_short_body_;
  arrived_ = bytes_at(short_.take(room_for(0, leaders_.size())));
  bytes_before_.assign(1, 0);
  if (group_) {
    collect_in_node(*group_);
  } else {
    write_frame(own_, head_bytes, arrived_);
    arrived_bytes_ = frame_bytes(own_, head_bytes);
  }
  if (!group_ || group_->rank() == 0) exchange_among_leaders();
  if (group_ && leaders_.size() > 1) spread_in_node(*group_);
  read_frames(leaders_.size());
  usage.sent += (size() - 1) * frame_bytes(own_, head_bytes);
  usage.received += arrived_bytes_ - frame_bytes(own_, head_bytes);
  usage.rounds += 1;
  return frames_;
}

// On a single node every rank collects the frames, and otherwise the leader.
void LaneTransport::collect_in_node(SharedGroup& group) {
  const std::size_t own_bytes = frame_bytes(own_, head_bytes_);
  const std::uint64_t asked = fingerprint(Collective::frames, Dtype::float32, head_bytes_);
  write_frame(own_, head_bytes_, bytes_at(group.claim(own_bytes)));
  group.publish(asked, {own_bytes, 0});
  group.compare(asked);
  arrived_bytes_ = 0;
  if (leaders_.size() > 1 && group.rank() > 0) return;
  for (int local = 0; local < group.size(); ++local) {
    const std::size_t bytes = group.places_of(local).in;
    copy_between(arrived_ + arrived_bytes_, group.payload(local, bytes), bytes);
    arrived_bytes_ += bytes;
  }
}

// The concatenation of J. Bruck et al., "Efficient algorithms for all-to-all communications in
// multiport message-passing systems", IEEE Trans. Parallel Distrib. Syst. 8(11), 1997. A leader has
// the frames of the next `known` nodes, and gets as many from each of kRadix - 1 others.
void LaneTransport::exchange_among_leaders() {
  const int nodes = leaders_.size();
  const MPI_Comm comm = lane_.channel().comm;
  const int tag = lane_.channel().tags.collective;
  for (int known = 1; known < nodes; known *= kRadix) {
    read_frames(known);
    const int ports = std::min<int>(kRadix, ceil_div(nodes, known));
    const auto end_of = [&](int port) { return std::min(nodes, (port + 1) * known); };
    std::uint8_t* const unused = arrived_ + arrived_bytes_;
    const auto slot = [&](int port) { return unused + room_for(known, port * known); };
    Transfer sends[kRadix], receives[kRadix];
    for (int port = 1; port < ports; ++port) {
      sends[port].send(comm, leaders_.ranks[leaders_.after(-port * known)], tag, arrived_,
                       bytes_before_[end_of(port) - port * known]);
      receives[port].receive_up_to(comm, leaders_.ranks[leaders_.after(port * known)], tag,
                                   slot(port), room_for(port * known, end_of(port)));
    }
    for (int port = 1; port < ports; ++port) {
      receives[port].wait(lane_.waiting());
      if (port > 1) std::memmove(arrived_ + arrived_bytes_, slot(port), receives[port].bytes());
      arrived_bytes_ += receives[port].bytes();
    }
    for (int port = 1; port < ports; ++port) sends[port].wait(lane_.waiting());
    counts().rounds += 1;
  }
}

void LaneTransport::spread_in_node(SharedGroup& group) {
  const auto carried = [&] { return std::min(arrived_bytes_, SharedGroup::kCarried); };
  group.publish(fingerprint(Collective::frames, Dtype::float32, head_bytes_), {arrived_bytes_, 0},
                arrived_, carried());
  if (group.rank() > 0) {
    group.await_record(0);
    arrived_bytes_ = group.places_of(0).in;
    copy_between(arrived_, group.payload(0, carried()), carried());
  }
  if (const std::size_t rest = arrived_bytes_ - carried()) {
    shared_broadcast(group, 0, reinterpret_cast<char*>(arrived_) + carried(), rest);
  }
}

void LaneTransport::read_frames(int end_node) {
  for (int node = bytes_before_.size() - 1; node < end_node; ++node) {
    std::size_t at = bytes_before_.back();
    for (std::size_t i = ranks_before_[node]; i < ranks_before_[node + 1]; ++i) {
      Frame& frame = frames_[ranks_in_order_[i]];
      frame = read_frame({arrived_ + at, arrived_bytes_ - at}, head_bytes_);
      at += frame_bytes(frame, head_bytes_);
    }
    bytes_before_.push_back(at);
  }
}

void LaneTransport::gather_bodies() {
  const auto arrived = [](const Frame& frame) { return frame.has_body; };
  if (std::all_of(frames_.begin(), frames_.end(), arrived)) return;
  Ranges parts;
  for (const Frame& frame : frames_) parts.push_back({0, frame.has_body ? 0 : frame.body.size});
  parts = packed(std::move(parts));
  char* const all = long_.take(total(parts));
  // The body is copied first, since MPI may still read it after a timeout.
  char* const own = all + parts[rank()].begin;
  std::copy_n(chars_at(own_.body.data), parts[rank()].bytes, own);
  lane_.allgather(own, all, parts);
  for (int other = 0; other < size(); ++other) {
    if (!std::exchange(frames_[other].has_body, true)) {
      frames_[other].body.data = bytes_at(all + parts[other].begin);
    }
  }
  usage.sent += (size() - 1) * parts[rank()].bytes;
  usage.received += total(parts) - parts[rank()].bytes;
  usage.rounds += 1;
}

std::vector<MessageBytes> LaneTransport::alltoall(const std::uint8_t* in, const Ranges& given) {
  const Ranges words = chunks_of({0, size() * kFrameWord}, size(), kFrameWord);
  char *const own = lengths_.take(2 * total(words)), *const theirs = own + total(words);
  for (int to = 0; to < size(); ++to) store(bytes_at(own + words[to].begin), given[to].bytes);
  lane_.alltoall(own, words, theirs, words);
  Ranges taken;
  for (const Range word : words)
    taken.push_back({0, load<std::size_t>(bytes_at(theirs + word.begin))});
  taken = packed(std::move(taken));
  char* const out = long_.take(total(taken));
  lane_.alltoall(chars_at(in), given, out, taken);
  std::vector<MessageBytes> parts;
  for (const Range part : taken) parts.push_back({bytes_at(out + part.begin), part.bytes});
  usage.sent += total(given) - given[rank()].bytes + (size() - 1) * kFrameWord;
  usage.received += total(taken) - taken[rank()].bytes + (size() - 1) * kFrameWord;
  usage.rounds += 2;
  return parts;
}

// A body follows its length at once, so both take one latency.
std::vector<MessageBytes> LaneTransport::swap(const Team& team,
                                              const std::vector<MessageBytes>& given) {
  const std::size_t size = team.size();
  auto* const own = reinterpret_cast<std::uint64_t*>(lengths_.take(2 * size * kFrameWord));
  std::uint64_t* const theirs = own + size;
  Batch bodies(lane_.channel(), lane_.channel().duplex());
  std::vector<Transfer> words(size);
  for (std::size_t step = 1; step < size; ++step) {
    const int to = team.after(step), from = team.after(-static_cast<int>(step));
    own[to] = given[to].size;
    bodies.transfers.emplace_back().send(bodies.comm, team.ranks[to], bodies.tag, own + to,
                                         kFrameWord);
    bodies.send(team.ranks[to], chars_at(given[to].data), given[to].size);
    words[from].receive(bodies.comm, team.ranks[from], bodies.tag, theirs + from, kFrameWord);
    usage.sent += kFrameWord + given[to].size;
  }
  for (Transfer& word : words) word.wait(lane_.waiting());
  theirs[team.own] = 0;
  const std::uint64_t bytes = std::accumulate(theirs, theirs + size, std::uint64_t{0});
  char* out = long_.take(bytes);
  std::vector<MessageBytes> arrived;
  for (int from = 0; from < team.size(); out += theirs[from++]) {
    if (from != team.own) bodies.receive(team.ranks[from], out, theirs[from]);
    arrived.push_back({bytes_at(out), theirs[from]});
  }
  bodies.wait(lane_.waiting());
  usage.received += (size - 1) * kFrameWord + bytes;
  usage.rounds += 1;
  return arrived;
}

void LaneTransport::allreduce(void* dense, std::size_t n, std::size_t item) {
  char* const data = static_cast<char*>(dense);
  const Dtype dtype = item == 4 ? Dtype::float32 : Dtype::float64;
  lane_.allreduce(dense_algorithm, data, data, n * item, dtype, Op::sum);
  // The messages of the other algorithms count themselves.
  const std::size_t bytes = dense_algorithm == Algorithm::shared ? 2 * (n - n / size()) * item : 0;
  usage.sent += bytes, usage.received += bytes, usage.rounds += 2;
}

}  // namespace paropt
