// The contract is in messages.hpp.
#include "messages.hpp"

#include <cstdio>

namespace paropt {
namespace {

// One element of it is `bytes` long, and none of its counts exceeds `max_count`.
MPI_Datatype long_type(std::size_t bytes, std::size_t max_count) {
  std::vector<int> lengths;
  std::vector<MPI_Aint> starts;
  for (std::size_t at = 0; at < bytes; at += max_count) {
    lengths.push_back(std::min(max_count, bytes - at)), starts.push_back(at);
  }
  MPI_Datatype type;
  MPI_CHECK(
      MPI_Type_create_hindexed(lengths.size(), lengths.data(), starts.data(), MPI_BYTE, &type));
  MPI_CHECK(MPI_Type_commit(&type));
  return type;
}

}  // namespace

Transfer post_whole(const Channel& channel, bool sends, int peer, int tag, char* data,
                    std::size_t bytes) {
  const std::size_t max_count = channel.limits.max_count;
  MPI_Datatype type = bytes <= max_count ? MPI_BYTE : long_type(bytes, max_count);
  Transfer transfer;
  sends ? transfer.send(channel.comm, peer, tag, data, bytes, type)
        : transfer.receive(channel.comm, peer, tag, data, bytes, type);
  if (type != MPI_BYTE) MPI_Type_free(&type);  // MPI keeps it until the message has ended
  return transfer;
}

Messages::Messages(Transfer only, const WaitTable& board)
    : only_(std::move(only)), next_(&only_), last_(&only_), board_(board) {}

Messages::Messages(std::vector<Transfer> several, const WaitTable& board)
    : Messages(Transfer(), board) {
  several_ = std::move(several);
  if (!several_.empty()) next_ = &several_.front(), last_ = &several_.back();
}

bool Messages::test() {
  if (has_ended() || testing_.exchange(true, std::memory_order_acquire)) return has_ended();
  try {
    for (Transfer* next = next_; !has_ended() && next->test();) {
      next == last_ ? end() : next_.store(++next, std::memory_order_release);
    }
  } catch (const std::exception&) {
    end(std::current_exception());
  }
  testing_.store(false, std::memory_order_release);
  return has_ended();
}

void Messages::wait(Waiting& waiting) {
  while (!has_ended()) {
    const Transfer* const awaited = next_;
    waiting.peer = awaited->peer();
    if (wait_for(waiting, [&] { return test() || next_ != awaited; }, awaited->bytes())) continue;
    char within[40];
    std::snprintf(within, sizeof within, " within %g s; ", waiting.timeout);
    const std::string cause = board_.missing({waiting.peer, 0, waiting.timeout});
    throw TimedOut(fault() + within + (cause.empty() ? "" : cause + "; ") +
                   "raise PAROPT_TIMEOUT if it is only slow");
  }
}

std::string Messages::fault() const {
  const Transfer& awaited = *next_;
  const std::string peer = "rank " + std::to_string(awaited.peer());
  const std::string own = " rank " + std::to_string(board_.rank());
  if (awaited.sends()) return peer + " did not receive a message from" + own;
  return (awaited.peer() < 0 ? "no rank has sent to" : peer + " did not send to") + own;
}

bool Messages::has_released_buffers() const {
  return has_ended() && next_ == last_ && !last_->is_open();
}

bool Messages::advance() {
  return make_progress([this] { return test(); });
}

void Messages::advance_until(Doorbell& bell, double interval) {
  while (!advance() && !bell.wait(interval)) {
  }
}

}  // namespace paropt
