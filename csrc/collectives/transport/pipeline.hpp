// Long buffers travel in segments, so that one is folded while the next ones arrive. The shorter
// the segments, the more are in flight.
#pragma once

#include <algorithm>
#include <vector>

#include "channel.hpp"

namespace paropt {

// One wait for the fragments of a segment, which throws as Transfer::wait does. Every wait begins
// by spinning, so with one for each fragment, a rank would hardly ever yield a core that it shares.
inline void wait_for_fragments(Waiting& waiting, std::vector<Transfer>& fragments) {
  if (fragments.empty()) return;
  auto next = fragments.begin();
  const auto have_ended = [&] {
    while (next != fragments.end() && next->test()) ++next;
    return next == fragments.end();
  };
  waiting.peer = next->peer();
  if (!wait_for(waiting, have_ended, fragments.size() * next->bytes())) throw TimedOut();
}

// A segment on its way out: as one message, packed or whole, or in fragments.
class SegmentSend {
 public:
  // Open sends have different slots. An empty segment does not travel.
  void start(Channel& channel, Outgoing segment, std::size_t slot) {
    if (segment.bytes == 0) return;
    const auto [rank, data, bytes] = channel.zeros.message_for(segment, slot);
    const std::size_t length = bytes < segment.bytes ? bytes : channel.fragment(bytes);
    for (std::size_t at = 0; at < bytes; at += length) {
      Transfer& next = at == 0 ? first_ : rest_.emplace_back();
      next.send(channel.comm, rank, channel.tags.collective, data + at,
                std::min(length, bytes - at));
    }
  }

  void test() { first_.test(); }

  void wait(Waiting& waiting) {
    first_.wait(waiting);
    wait_for_fragments(waiting, rest_);
    rest_.clear();
  }

 private:
  Transfer first_;
  std::vector<Transfer> rest_;
};

// Its counterpart. Only the first message shows whether further fragments follow.
class SegmentReceive {
 public:
  void start(const Channel& channel, Incoming segment) {
    segment_ = segment;
    fragment_ = channel.fragment(segment.bytes);
    if (segment.bytes == 0) return;
    first_.receive_up_to(channel.comm, segment.rank, channel.tags.collective, segment.data,
                         segment.bytes);
  }

  // If so, a later receive that started before wait() would take one of them.
  bool may_have_fragments() const { return fragment_ < segment_.bytes; }

  void wait(Channel& channel) {
    const auto [rank, data, bytes] = segment_;
    if (bytes == 0) return;
    first_.wait(channel.waiting);
    if (first_.bytes() != fragment_) return channel.zeros.restore(segment_, first_.bytes());
    std::vector<Transfer> rest;
    for (std::size_t at = fragment_; at < bytes; at += fragment_) {
      rest.emplace_back().receive(channel.comm, rank, channel.tags.collective, data + at,
                                  std::min(fragment_, bytes - at));
    }
    wait_for_fragments(channel.waiting, rest);
    channel.zeros.restore(segment_, bytes);
  }

 private:
  Transfer first_;
  Incoming segment_;
  std::size_t fragment_;
};

// A sequence of items, in each of which a rank sends one segment and receives one. Sender and
// receiver give a segment the same number. Empty segments do not travel.
struct Pipeline {
  std::size_t items;
  std::size_t window;  // item t may arrive where item t - window did
  std::size_t lead;    // item t may send what arrived(t - lead) has written
  bool overwrites;     // whether arrived(t) writes to what item t sends

  // A send ends later than its data arrives, but must not fall behind without a limit.
  std::size_t open_sends() const { return std::min(2 * window, kMaxWindow); }

  // outgoing(t) and incoming(t) describe the segments. meanwhile(t) is called while item t
  // travels, and then arrived(t).
  template <class Out, class In, class Arrived, class Meanwhile = Nothing>
  void run(Channel& channel, Out outgoing, In incoming, Arrived arrived,
           Meanwhile meanwhile = {}) const {
    SegmentReceive receives[kMaxWindow];
    SegmentSend sends[kMaxWindow];
    for (std::size_t t = 0, sent = 0, expected = 0; t < items; ++t) {
      // Sends come first: their handshake would otherwise queue behind the other rank's data.
      for (; sent < std::min(items, t + std::min(window, lead)); ++sent) {
        const Outgoing out = outgoing(sent);
        SegmentSend& send = sends[sent % open_sends()];
        send.wait(channel.waiting);
        send.start(channel, out, sent % open_sends());
      }
      for (; expected < std::min(items, t + window); ++expected) {
        if (expected > t && receives[(expected - 1) % kMaxWindow].may_have_fragments()) break;
        receives[expected % kMaxWindow].start(channel, incoming(expected));
      }
      meanwhile(t);
      receives[t % kMaxWindow].wait(channel);
      if (overwrites) sends[t % open_sends()].wait(channel.waiting);
      arrived(t);
    }
    for (SegmentSend& send : sends) send.wait(channel.waiting);
    if (items) counts().rounds += ceil_div(items, lead);
  }
};

}  // namespace paropt
