// The contract is in neighbor_pipeline.hpp.
#include "neighbor_pipeline.hpp"

#include <cstdio>
#include <list>

#include "collectives/requests/messages.hpp"
#include "collectives/transport/batch.hpp"

namespace paropt::gossip {
namespace {

constexpr std::size_t kLine = 64;
// A message, or a turn on a shared core, costs more than the misses of the L2 cache.
constexpr std::size_t kCachedSegment = 64 * 1024, kLongSegment = 480 * 1024;
constexpr std::size_t kMaxSlots = 4, kMaxInFlight = 32 * 1024 * 1024;
// Of a group. Longer ones leave the caches, and the threads then wait for the memory.
constexpr std::size_t kEntriesPerThread = 64 * 1024;
constexpr double kLate = 4e-3;  // seconds
static_assert(kLine + 2 * (kLongSegment + kLine) <= SharedGroup::kScratch);

// What both ways to the neighbors know.
struct Route {
  Lane& lane;
  const WaitTable& board;
  const Neighborhood& neighborhood;
  const Segments& segments;

  bool shares_memory() const { return neighborhood.shared && lane.group(); }
  bool is_near(int rank) const {
    return shares_memory() && lane.nodes().place_of(rank).node == lane.nodes().own().node;
  }
  std::size_t count_near(const std::vector<int>& ranks) const {
    return std::count_if(ranks.begin(), ranks.end(), [this](int rank) { return is_near(rank); });
  }
  std::size_t start(std::size_t t) const { return t * segments.stride; }
  std::size_t bytes(std::size_t t) const {
    return t + 1 < segments.count ? segments.stride : segments.outgoing.bytes() - start(t);
  }
  std::size_t slot_bytes() const {
    return ceil_div(std::max(bytes(0), bytes(segments.count - 1)), kLine) * kLine;
  }
};

class ByMemory : Route {
 public:
  explicit ByMemory(const Route& route) : Route(route) {
    if (!shares_memory()) return;
    first_ = lane.next_shared_mix() << 24;
    slots_ = std::min(kMaxSlots, (lane.group()->scratch_bytes() - kLine) / slot_bytes());
    if (has_targets_) std::memcpy(header(lane.rank()), &asked_, sizeof asked_);
  }

  // Let the targets read the segments before `end`.
  void offer(std::size_t end) {
    for (; has_targets_ && offered_ < end; ++offered_) {
      if (offered_ >= slots_) await_targets(offered_ - slots_);
      char* const to = slot(lane.rank(), offered_);
      lane.threads().divide(2 * bytes(offered_), [&](ThreadedWork& work) {
        const auto copy = [&](const char* data, std::size_t at, std::size_t count) {
          work.copy(lane.group()->offering(), to + at, data, count);
        };
        segments.outgoing.for_each(start(offered_), bytes(offered_), copy);
      });
      lane.group()->signal(Flag::offered, first_ + offered_);
    }
  }

  void receive(std::size_t t, Arrivals& arrivals) const {
    for (std::size_t j = 0; j < arrivals.size(); ++j) {
      const int source = neighborhood.sources[j];
      if (!is_near(source)) continue;
      await(Flag::offered, source, t);
      if (t == 0 && std::memcmp(header(source), &asked_, sizeof asked_) != 0) {
        throw std::runtime_error("rank " + std::to_string(source) +
                                 " sent another message than was expected; all ranks must pass the "
                                 "same size, dtype and topology");
      }
      arrivals[j] = slot(source, t);
    }
  }

  void release(std::size_t t) const {
    if (shares_memory()) lane.group()->signal(Flag::mixed, first_ + t);
  }

  void await_targets(std::size_t t) const {
    for (const int target : neighborhood.targets) {
      if (is_near(target)) await(Flag::mixed, target, t);
    }
  }

 private:
  char* header(int rank) const { return lane.group()->scratch(lane.nodes().place_of(rank).local); }
  char* slot(int rank, std::size_t t) const {
    return header(rank) + kLine + t % slots_ * slot_bytes();
  }

  void await(Flag flag, int rank, std::size_t t) const {
    try {
      lane.group()->await(flag, lane.nodes().place_of(rank).local, first_ + t);
    } catch (const TimedOut&) {
      char within[40];
      std::snprintf(within, sizeof within, " within %g s; ", lane.waiting().timeout);
      const std::string cause = board.missing({rank, 0, lane.waiting().timeout});
      throw TimedOut(silent_neighbor(lane) + within + (cause.empty() ? "" : cause + "; ") +
                     "raise PAROPT_TIMEOUT if it is only slow");
    }
  }

  const bool has_targets_ = count_near(neighborhood.targets) > 0;
  const std::uint64_t asked_[2] = {segments.outgoing.bytes() << 24, segments.stride};
  std::uint64_t first_ = 0;  // value of the flags for segment 0
  std::size_t slots_ = 0, offered_ = 0;
};

class ByMessages : Route {
 public:
  ByMessages(const Route& route, Buffer& workspace) : Route(route) {
    const std::size_t sources = neighborhood.sources.size() - count_near(neighborhood.sources);
    if (sources == 0 && count_near(neighborhood.targets) == neighborhood.targets.size()) return;
    const std::size_t fitting = kMaxInFlight / (std::max<std::size_t>(1, sources) * slot_bytes());
    window_ = std::min(segments.count, std::max<std::size_t>(2, fitting));
    row_bytes_ = segments.incoming ? 0 : (1 + sources) * slot_bytes();
    unused_ = workspace.take(window_ * row_bytes_);
  }

  bool is_used() const { return window_ > 0; }
  std::size_t window() const { return window_; }

  // Whether the oldest segment is late, and there is room for another. A long link needs many in
  // flight. On a fast one they would only leave the cache, and delay each other's handshakes.
  bool wants_more() {
    if (open_.size() >= window_) return false;
    Messages& oldest = open_.front().messages;
    if (!std::exchange(open_.front().was_awaited, true)) {
      const Clock::time_point start = Clock::now();
      wait_for(lane.waiting(), [&] { return oldest.test() || seconds_since(start) > kLate; }, 0);
    }
    return !oldest.test();
  }

  void post(std::size_t t) {
    if (!is_used()) return;
    char* const row = take_row();
    auto [data, contiguous] = segments.outgoing.find(start(t));
    if (contiguous < bytes(t)) segments.outgoing.read(start(t), bytes(t), data = row);
    const Channel& channel = lane.channel();
    Batch batch(channel.comm, channel.swapped(), channel.tags.neighbors);
    if (t > 0) counts().rounds -= 1;  // it travels beside the first
    for (const int target : neighborhood.targets) {
      if (!is_near(target)) batch.send(target, data, bytes(t));
    }
    for_each_source(t, row, [&](std::size_t j, char* place) {
      batch.receive(neighborhood.sources[j], place, bytes(t));
    });
    open_.emplace_back(std::move(batch), board, row);
  }

  // The arrivals are valid until the next post().
  void receive(std::size_t t, Arrivals& arrivals) {
    if (!is_used()) return;
    Open& oldest = open_.front();
    oldest.messages.wait(lane.waiting());
    if (const std::exception_ptr error = oldest.messages.error()) std::rethrow_exception(error);
    for_each_source(t, oldest.row, [&](std::size_t j, char* place) { arrivals[j] = place; });
    free_.push_back(oldest.row);
    open_.pop_front();
  }

 private:
  struct Open {
    Open(Batch batch, const WaitTable& board, char* row)
        : messages(std::move(batch.transfers), board), row(row) {}
    Messages messages;
    bool was_awaited = false;
    char* row;  // a slot to join an outgoing segment of several arrays, and one for each source
  };

  // The row that was used last is most likely in the cache.
  char* take_row() {
    if (free_.empty()) return std::exchange(unused_, unused_ + row_bytes_);
    char* const row = free_.back();
    free_.pop_back();
    return row;
  }

  template <class Visit>
  void for_each_source(std::size_t t, char* row, const Visit& visit) const {
    for (std::size_t j = 0; j < neighborhood.sources.size(); ++j) {
      if (is_near(neighborhood.sources[j])) continue;
      visit(j, segments.incoming ? segments.incoming[j] + start(t) : row += slot_bytes());
    }
  }

  std::size_t window_ = 0, row_bytes_ = 0;
  char* unused_ = nullptr;
  std::vector<char*> free_;
  std::list<Open> open_;
};

}  // namespace

Partition::Partition(std::size_t n, std::size_t length, std::size_t threads)
    : n_(n), length_(length), count_(ceil_div(n, length)) {
  const std::size_t wanted = threads > 1 ? n / (threads * kEntriesPerThread) : count_;
  groups_ = std::max<std::size_t>(1, std::min(wanted, count_));
}

std::size_t segment_limit(const Lane& lane, const Neighborhood& neighborhood, std::size_t bytes) {
  std::size_t limit = kLongSegment;
  if (neighborhood.shared && lane.on_one_node()) {
    const SharedGroup& group = *lane.group();
    if (group.own_core()) limit = kCachedSegment;
    if (group.has_long_rounds(bytes))
      limit = group.slot_bytes() / SharedGroup::kCarried * kLongSegment;
  }
  return std::min(neighborhood.segment_bytes, limit);
}

void run_pipeline(Lane& lane, const WaitTable& board, const Neighborhood& neighborhood,
                  const Segments& segments, Buffer& workspace) {
  if (segments.count == 0) return;
  const Route route{lane, board, neighborhood, segments};
  ByMemory near(route);
  ByMessages far(route, workspace);
  Arrivals arrivals(neighborhood.sources.size());
  for (std::size_t t = 0, produced = 0; t < segments.count; ++t) {
    // One segment ahead hides the neighbors' jitter. Offering more could wait for a slot for ever.
    const std::size_t ahead = std::min(segments.count, t + 2);
    near.offer(std::min(produced, ahead));
    const std::size_t due = std::min(segments.count, t + std::min(segments.ahead, far.window()));
    while (produced < std::max(ahead, due) || (produced < segments.count && far.wants_more())) {
      segments.produce(produced);
      far.post(produced++);
      near.offer(std::min(produced, ahead));
    }
    far.receive(t, arrivals);
    near.receive(t, arrivals);
    segments.consume(t, arrivals);
    near.release(t);
  }
  near.await_targets(segments.count - 1);  // the next collective may use the scratch memory
}

std::string silent_neighbor(const Lane& lane) {
  return "rank " + std::to_string(lane.waiting().peer) + " did not send to rank " +
         std::to_string(lane.rank());
}

}  // namespace paropt::gossip
