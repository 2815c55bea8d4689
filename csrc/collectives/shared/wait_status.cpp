// The contract is in wait_status.hpp.
#include "wait_status.hpp"

#include <algorithm>
#include <mutex>
#include <set>

#include "collectives/transport/mpi_common.hpp"

namespace paropt {
namespace {

constexpr double kMaxSilence = 2;  // seconds after which a heartbeat has stopped

struct WaitTables {
  std::mutex mutex;
  std::set<Heartbeat*> heartbeats;
};

// Never destroyed, since daemon threads may still wait at exit.
WaitTables& boards() {
  static WaitTables* const all = new WaitTables;
  return *all;
}

std::string named(int rank) { return "rank " + std::to_string(rank); }

}  // namespace

struct WaitTable::Row {
  std::atomic<std::uint64_t> entered, left;
  std::atomic<std::uint32_t> operation;
  Heartbeat background, callers, anywhere;
};

WaitTable::WaitTable(MPI_Comm node, std::vector<int> ranks, int size,
                     std::vector<std::string> operations)
    : ranks_(std::move(ranks)), size_(size), operations_(std::move(operations)) {
  int local = 0;
  MPI_CHECK(MPI_Comm_rank(node, &local));
  rank_ = ranks_.at(local);
  try {
    segment_ = std::make_unique<SharedSegment>(node, sizeof(Row));
  } catch (const NoSharedMemory&) {
    ranks_ = {rank_}, unshared_ = std::make_unique<Row>();
  }
  own_ = row_of(rank_);
  const std::lock_guard lock(boards().mutex);
  boards().heartbeats.insert(&own_->anywhere);
}

WaitTable::~WaitTable() {
  const std::lock_guard lock(boards().mutex);
  boards().heartbeats.erase(&own_->anywhere);
}

void WaitTable::beat_everywhere() {
  const std::lock_guard lock(boards().mutex);
  for (Heartbeat* heartbeat : boards().heartbeats) heartbeat->beat(-1);
}

WaitTable::Row* WaitTable::row_of(int rank) const {
  const auto found = std::find(ranks_.begin(), ranks_.end(), rank);
  if (found == ranks_.end()) return nullptr;
  if (!segment_) return unshared_.get();
  return reinterpret_cast<Row*>(segment_->base(found - ranks_.begin()));
}

void WaitTable::enter(int operation) {
  own_->operation.store(operation, std::memory_order_relaxed);
  own_->entered.store(calls() + 1, std::memory_order_release);
}

void WaitTable::leave() { own_->left.store(calls(), std::memory_order_release); }

std::uint64_t WaitTable::calls() const { return own_->entered.load(std::memory_order_relaxed); }

Heartbeat* WaitTable::heartbeat(bool in_background) const {
  return in_background ? &own_->background : &own_->callers;
}

// Empty unless that rank is known to wait.
std::optional<int> WaitTable::awaited_by(int rank, const Stall& stall) const {
  const Row* const row = row_of(rank);
  if (row == nullptr) return {};
  const double silence = stall.timeout > 0 ? std::min(stall.timeout / 2, kMaxSilence) : kMaxSilence;
  if (stall.in_background && row->background.is_within(silence)) return row->background.peer;
  if (row->callers.is_within(silence)) return row->callers.peer;
  if (row->anywhere.is_within(silence)) return -1;
  return {};
}

std::string WaitTable::last_seen(int rank) const {
  const Row* const row = row_of(rank);
  if (row == nullptr) return named(rank);
  const std::uint64_t entered = row->entered;
  if (entered == 0) return named(rank) + " (last seen before its first call)";
  return named(rank) + " (last seen " + (row->left < entered ? "in " : "after ") +
         operations_[row->operation % operations_.size()] + ", call " + std::to_string(entered) +
         ")";
}

// The ranks that wait for nobody, and have not done their part of the call.
std::string WaitTable::absent(const Stall& stall, int cause) const {
  std::string text;
  for (const int rank : ranks_) {
    if (rank == rank_ || awaited_by(rank, stall)) continue;
    const Row& row = *row_of(rank);
    if (rank == cause || (cause < 0 ? row.left : row.entered) < stall.call) {
      text += (text.empty() ? "" : ", ") + last_seen(rank);
    }
  }
  return text;
}

std::string WaitTable::missing(Stall stall) const {
  if (size_ == 2) stall.peer = 1 - rank_;
  std::set<int> waiting{rank_};
  int last = rank_, cause = stall.peer;
  while (!waiting.count(cause)) {
    const std::optional<int> next = awaited_by(cause, stall);
    if (!next) break;
    waiting.insert(last = cause), cause = *next;
  }
  const bool is_certain = cause >= 0 && (row_of(cause) || size_ == 2);
  if (stall.call == 0 && last == rank_ && (is_certain || cause < 0)) return "";
  if (const std::string ranks = absent(stall, cause); !ranks.empty()) return "missing: " + ranks;
  if (waiting.count(cause)) return "missing: " + last_seen(last) + ", waiting for " + named(cause);
  if (is_certain) return "missing: " + named(cause);
  if (cause >= 0) {
    return "this node waits for " + named(cause) + ", which may itself be waiting for another rank";
  }
  if (last != rank_) return "this rank waits for " + last_seen(last) + ", which is itself waiting";
  return "no rank of this node has stopped, and the MPI library does not say whom it waits for";
}

}  // namespace paropt
