// The ring of the all-reduce with a tolerance, on one stripe of some slabs.
//
// Chunks, segments and steps are those of ring_allreduce.hpp, and ring_layout.hpp cuts them. Both
// phases of all laps form one pipeline: a segment is encoded or decoded while others travel.
#pragma once

#include <algorithm>
#include <cstring>

#include "base/work_stealing.hpp"
#include "collectives/algorithms/kernel_threads.hpp"
#include "collectives/algorithms/recursive_doubling.hpp"
#include "collectives/algorithms/ring_allreduce.hpp"
#include "collectives/transport/pipeline.hpp"
#include "ring_layout.hpp"
#include "tolerance.hpp"
#include "widths.hpp"

namespace paropt::tolerance {

// What all slabs of a call have in common.
template <class T>
struct RingPlan {
  Channel& channel;
  Workspace& workspace;
  Team team;
  Codec<T> codec;
  Widths widths;
  double rtol;
  Fold fold;
  std::size_t threads = 1;  // for which the messages are cut; the same on all ranks
};

template <class T>
class RoundingRing : RingPlan<T> {
 public:
  static constexpr std::size_t kBlockBytes = kBlock * sizeof(T);

  // The slabs cover the vectors, consist of whole blocks, and are not empty.
  RoundingRing(const RingPlan<T>& plan, const Pieces& in, const Pieces& out, const Ranges& slabs)
      : RingPlan<T>(plan),
        in_(in),
        out_(out),
        slabs_(slabs),
        layout_(slabs, team.size(), kBlockBytes),
        steps_(2 * (team.size() - 1)),
        usual_fragment_(channel.limits.fragment_bytes) {
    const std::size_t record = record_bytes(std::max(widths.reduce, widths.gather));
    cut(record);
    per_step_ = layout_.per_step();
    const std::size_t items = layout_.laps() * steps_ * per_step_;
    pipeline_ = {items, std::min(per_step_, kMaxWindow), per_step_, false};
    // Those that wait for their step, those in flight, and one that is being written.
    send_buffers_ = std::min(pipeline_.items, per_step_ + pipeline_.open_sends() + 1);
    buffer_bytes_ = layout_.longest_segment() * record;
    buffers_ = workspace.messages.take((pipeline_.window + send_buffers_) * buffer_bytes_);
    is_rejected_ = workspace.verdicts.take(in.bytes() / kBlockBytes);
  }
  RoundingRing(const RoundingRing&) = delete;
  ~RoundingRing() { channel.limits.fragment_bytes = usual_fragment_; }

  void run() {
    const auto send = [this](std::size_t t) {
      if (step_of(t) == 0) encode(sent(t), nullptr, {0, widths.reduce}, send_buffer(t));
      return Outgoing{team.ranks[team.after(1)], send_buffer(t), message_bytes(t, sent(t))};
    };
    const auto receive = [this](std::size_t t) {
      char* const buffer = is_passed_on(t) ? send_buffer(t + per_step_) : recv_buffer(t);
      return Incoming{team.ranks[team.after(-1)], buffer, message_bytes(t, received(t))};
    };
    // A result is decoded only once it has been passed on, since the next rank waits for it.
    const auto meanwhile = [this](std::size_t t) {
      const std::size_t passed_on = t + per_step_ - 1;
      if (gathers(passed_on)) deliver(sent(passed_on), send_buffer(passed_on));
    };
    pipeline_.run(channel, send, receive, [this](std::size_t t) { arrived(t); }, meanwhile);
    channel.limits.fragment_bytes = usual_fragment_;
    for (const Range slab : slabs_) sum_rejected(slab);
  }

 private:
  using RingPlan<T>::channel, RingPlan<T>::workspace, RingPlan<T>::team, RingPlan<T>::widths;

  // With threads a segment may be longer than a message that needs no handshake. Where the link
  // needs such messages, it travels in fragments.
  void cut(std::size_t record) {
    const MessageLimits limits = channel.limits;
    const std::size_t bytes = std::min({limits.segment_bytes, limits.max_count, kMaxSegmentBytes,
                                        kMaxFragments * limits.duplex_bytes});
    is_divided_ = this->threads > 1 && layout_.cut_for_threads(this->threads, bytes / record);
    if (!is_divided_) {
      const std::size_t chunk_bytes = layout_.longest_chunk() * record;
      return layout_.cut_for_one_thread(channel.segment(1, chunk_bytes) / record);
    }
    const std::size_t duplex = channel.duplex_bytes(layout_.longest_step() * record);
    if (duplex < layout_.longest_segment() * record) channel.limits.fragment_bytes = duplex;
  }

  int step_of(std::size_t t) const { return t / per_step_ % steps_; }
  bool gathers(std::size_t t) const { return 2 * step_of(t) >= steps_; }
  // Whether the next step sends what arrives as it is.
  bool is_passed_on(std::size_t t) const { return gathers(t) && step_of(t) + 1 < steps_; }

  // The blocks of item t, in the chunks so many further places back.
  Segment segment(std::size_t t, int back) const {
    const int rank = team.after(-((step_of(t) + back) % team.size()));
    return layout_.segment(t / per_step_ / steps_, rank, t % per_step_);
  }
  Segment sent(std::size_t t) const { return segment(t, 1); }
  Segment received(std::size_t t) const { return segment(t, 2); }

  std::size_t message_bytes(std::size_t t, const Segment& segment) const {
    return segment.bytes() / kBlockBytes * record_bytes(gathers(t) ? widths.gather : widths.reduce);
  }
  char* recv_buffer(std::size_t t) const { return buffers_ + t % pipeline_.window * buffer_bytes_; }
  char* send_buffer(std::size_t t) const {
    return buffers_ + (pipeline_.window + t % send_buffers_) * buffer_bytes_;
  }
  static std::uint8_t* record_at(char* message, std::size_t block, int width) {
    return reinterpret_cast<std::uint8_t*>(message) + block * record_bytes(width);
  }

  // Prepare what the next step sends.
  void arrived(std::size_t t) {
    const std::size_t next = t + per_step_;
    if (step_of(next) == 0) {
      deliver(received(t), recv_buffer(t));
    } else if (!gathers(t)) {
      const Hop as_owner{widths.reduce, widths.gather, this->rtol, this->fold.divisor};
      const Hop hop = gathers(next) ? as_owner : Hop{widths.reduce, widths.reduce};
      encode(received(t), recv_buffer(t), hop, send_buffer(next));
    }
  }

  // Call visit(range of the vectors, its first block in the message) for parts of a segment, on
  // this rank's threads.
  template <class Visit>
  void for_parts(const Segment& segment, const Visit& visit) const {
    const std::size_t bytes = segment.bytes();
    const auto of_part = [&](Range part) {
      const std::size_t begin = part.begin / kBlockBytes * kBlockBytes;
      const Range blocks{begin, part.end() / kBlockBytes * kBlockBytes - begin};
      segment.for_ranges(blocks,
                         [&](Range range, std::size_t at) { visit(range, at / kBlockBytes); });
      counts().touched += blocks.bytes;
    };
    if (!is_divided_) {
      return channel.threads.divide(bytes, [&](ThreadedWork& work) { work.add(bytes, of_part); });
    }
    constexpr std::size_t kGrain = 128 * kBlockBytes;
    const auto of_number = [&](std::size_t part, std::size_t parts) {
      of_part(Range{0, bytes}.chunk(part, parts, kBlockBytes));
    };
    parallel_balanced(bytes / kGrain, channel.threads.threads_for(SIZE_MAX), of_number,
                      run_on_lent_team);
  }

  void encode(const Segment& segment, char* arrived, Hop hop, char* message) const {
    for_parts(segment, [&](Range range, std::size_t first) {
      const auto of_tile = [&](const char* own, std::size_t at, std::size_t bytes) {
        const std::size_t block = first + at / kBlockBytes;
        this->codec.encode(reinterpret_cast<const T*>(own),
                           arrived ? record_at(arrived, block, hop.arrived_width) : nullptr,
                           bytes / kBlockBytes, hop, record_at(message, block, hop.width));
      };
      in_.for_tiles<const char>(range.begin, range.bytes, kBlockBytes, of_tile);
    });
  }

  // Write a segment's results. They may overwrite the input, so rejected blocks are left alone.
  void deliver(const Segment& segment, char* message) const {
    for_parts(segment, [&](Range range, std::size_t first) {
      char* const verdicts = is_rejected_ + range.begin / kBlockBytes;
      const std::size_t blocks = range.bytes / kBlockBytes;
      for (std::size_t begin = 0, block = 0; block <= blocks; ++block) {
        if (block < blocks) {
          verdicts[block] = is_rejected(record_at(message, first + block, widths.gather));
          if (!verdicts[block]) continue;
        }
        const Range accepted{range.begin + begin * kBlockBytes, (block - begin) * kBlockBytes};
        decode(record_at(message, first + begin, widths.gather), accepted);
        begin = block + 1;
      }
    });
  }

  void decode(const std::uint8_t* records, Range range) const {
    const auto of_tile = [&](char* out, std::size_t at, std::size_t bytes) {
      this->codec.decode(records + at / kBlockBytes * record_bytes(widths.gather),
                         bytes / kBlockBytes, widths.gather, reinterpret_cast<T*>(out));
    };
    out_.for_tiles<char>(range.begin, range.bytes, kBlockBytes, of_tile);
  }

  // Call visit(place in the vectors, place among the rejected blocks); return their bytes.
  template <class Visit>
  std::size_t for_rejected(Range slab, const Visit& visit) const {
    const char* const end = is_rejected_ + slab.end() / kBlockBytes;
    const char* next = is_rejected_ + slab.begin / kBlockBytes;
    std::size_t bytes = 0;
    while ((next = static_cast<const char*>(std::memchr(next, true, end - next)))) {
      visit((next++ - is_rejected_) * kBlockBytes, bytes);
      bytes += kBlockBytes;
    }
    return bytes;
  }

  // All ranks of the ring have seen the same rejections.
  void sum_rejected(Range slab) {
    constexpr std::size_t kShort = 16 * 1024;  // bytes for which only latencies count
    char* kept = nullptr;
    const std::size_t bytes = for_rejected(slab, [&](std::size_t place, std::size_t at) {
      if (!kept) kept = workspace.rejected.take(slab.bytes);
      in_.read(place, kBlockBytes, kept + at);
    });
    if (bytes == 0) return;
    if (bytes <= kShort) {
      recursive_doubling(channel, team, {0, bytes}, this->fold, kept, kept);
    } else {
      const Stripes stripes{{team, chunks_of({0, bytes}, team.size(), sizeof(T))}};
      ring_reduce_scatter(channel, stripes, this->fold, kept, {kept});
      ring_allgather(channel, stripes, this->fold.dtype, kept);
    }
    for_rejected(slab, [&](std::size_t place, std::size_t at) {
      out_.write(place, kBlockBytes, kept + at);
    });
  }

  const Pieces& in_;
  const Pieces& out_;
  const Ranges& slabs_;
  RingLayout layout_;
  int steps_;  // of a lap
  std::size_t usual_fragment_;
  bool is_divided_;  // among the threads
  std::size_t per_step_;
  Pipeline pipeline_;
  std::size_t send_buffers_;
  std::size_t buffer_bytes_;
  char* buffers_;      // those for receives, then those for sends
  char* is_rejected_;  // for each block
};

}  // namespace paropt::tolerance
