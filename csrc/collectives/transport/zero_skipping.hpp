// Lets the segments of a reduction travel between nodes without their zeros.
//
// The sender decides alone, by a sample of the segment. The receiver sees a message that is shorter
// than expected, and restores the segment, so the sums get the same bytes either way.
#pragma once

#include <array>
#include <vector>

#include "buffer.hpp"
#include "kernels/index_encoding/zero_codec.hpp"
#include "transfer.hpp"

namespace paropt {

// As paropt_hpc.comm.core.zero_skipping.ZeroSkipping.
enum class Skipping { never, empty_lines, zero_words };

class ZeroSkipping {
 public:
  static constexpr std::size_t kSlots = 16;  // sends that may be open at a time

  // Segments are packed only while one of these exists. Any are unpacked.
  class Scope {
   public:
    explicit Scope(ZeroSkipping& skipping) : is_active_(skipping.is_active_) { is_active_ = true; }
    ~Scope() { is_active_ = false; }

   private:
    bool& is_active_;
  };

  // The bytes of all segments in one direction, and those of their messages.
  struct Tally {
    std::uint64_t whole = 0;
    std::uint64_t moved = 0;
  };
  Tally sent;
  Tally received;

  // Until this is called, all segments travel whole. `is_remote` is by rank.
  void enable(Skipping rule, std::size_t min_segment, std::vector<bool> is_remote) {
    rule_ = rule;
    min_segment_ = rule == Skipping::never ? SIZE_MAX : min_segment;
    is_remote_ = std::move(is_remote);
    pack_ = zeros::pack;
    unpack_ = zeros::unpack;
  }

  // The message for a segment. It lasts until the next one of that slot.
  Outgoing message_for(Outgoing segment, std::size_t slot) {
    sent.whole += segment.bytes;
    if (is_active_ && may_pack(segment, slot) && is_promising(segment)) {
      segment = packed(segment, slot);
    }
    sent.moved += segment.bytes;
    return segment;
  }

  // Replace a message of that length, in the place of a segment, by the segment.
  void restore(Incoming segment, std::size_t length) {
    received.whole += segment.bytes;
    received.moved += length;
    if (length == segment.bytes) return;
    const std::uint8_t* const message = as_bytes(segment.data);
    const bool is_packed = unpack_ && zeros::has_header(message, length);
    const std::size_t bytes = is_packed ? zeros::original_bytes(message) : length;
    if (bytes != segment.bytes) throw unexpected_length(segment.rank, bytes, segment.bytes);
    char* const copy = arrived_.take(std::max(length, bytes / 4 * 3));
    std::memcpy(copy, message, length);
    unpack_(as_bytes(copy), length, reinterpret_cast<std::uint8_t*>(segment.data), bytes);
  }

  // What packing has saved of all segments that this rank has sent.
  std::uint64_t skipped_bytes() const { return skipped_bytes_; }

  std::size_t memory() const {
    std::size_t bytes = arrived_.bytes();
    for (const Buffer& one : messages_) bytes += one.bytes();
    return bytes;
  }

 private:
  static constexpr std::size_t kShortSegment = 16 * 1024;

  static const std::uint8_t* as_bytes(const char* data) {
    return reinterpret_cast<const std::uint8_t*>(data);
  }

  // Long segments use only four slots. These limits keep all buffers together below 16 MB.
  bool may_pack(Outgoing segment, std::size_t slot) const {
    const std::size_t longest = slot < 4 ? 2560 * 1024 : 512 * 1024;
    return segment.bytes >= min_segment_ && segment.bytes <= longest && is_remote_[segment.rank];
  }

  // The segment itself if packing would save too little.
  Outgoing packed(Outgoing segment, std::size_t slot) {
    const std::size_t limit = segment.bytes / 4 * (rule_ == Skipping::zero_words ? 3 : 1);
    char* const room = messages_[slot].take(limit + zeros::kSlack);
    const std::size_t length =
        pack_(as_bytes(segment.data), segment.bytes, reinterpret_cast<std::uint8_t*>(room), limit);
    if (length == 0) return segment;
    skipped_bytes_ += segment.bytes - length;
    return {segment.rank, room, length};
  }

  // paropt_hpc.comm.zero_estimate predicts this choice, and that of may_pack().
  bool is_promising(Outgoing segment) const {
    if (segment.bytes < kShortSegment && !shows_a_zero(segment)) return false;
    // A fabric moves bytes about as fast as a core packs them, unless whole lines are skipped.
    if (rule_ == Skipping::empty_lines) return empty_share<zeros::kLine, 64>(segment) >= 7.0 / 8;
    // A segment that is missed by chance costs far more than a second, larger sample.
    const double share = empty_share<4, 64>(segment);
    return (share > 1.0 / 6 && share < 0.5 ? empty_share<4, 512>(segment) : share) >= 1.0 / 3;
  }

  // A first look at a short segment, whose time even the sample below would lengthen. It takes a
  // word from each eighth, at irregular places.
  static bool shows_a_zero(Outgoing segment) {
    const auto is_zero = [&](std::size_t place) {  // in 1024ths of the segment
      return load<std::uint32_t>(as_bytes(segment.data) + segment.bytes * place / 4096 * 4) == 0;
    };
    return is_zero(83) || is_zero(166) || is_zero(329) || is_zero(444) || is_zero(599) ||
           is_zero(722) || is_zero(789) || is_zero(968);
  }

  // One sample from each of kSamples strata, which are visited out of order. Its place there is
  // random, since any stride could meet the same column of every row.
  template <std::size_t kBytes, std::uint32_t kSamples>
  static double empty_share(Outgoing segment) {
    constexpr char kZeros[kBytes] = {};
    const std::size_t stratum = segment.bytes / kBytes / kSamples;
    std::uint32_t empty = 0;
    std::uint64_t random = 1;
    for (std::uint32_t i = 0; i < kSamples; ++i) {
      if (i == kSamples / 4 && empty == 0) break;                   // dense data leaves early
      random = random * 6364136223846793005 + 1442695040888963407;  // Knuth's MMIX
      const std::size_t place = i * 39 % kSamples * stratum + ((random >> 32) * stratum >> 32);
      empty += std::memcmp(segment.data + place * kBytes, kZeros, kBytes) == 0;
    }
    return static_cast<double>(empty) / kSamples;
  }

  Skipping rule_ = Skipping::never;
  std::size_t min_segment_ = SIZE_MAX;
  std::uint64_t skipped_bytes_ = 0;
  bool is_active_ = false;
  std::vector<bool> is_remote_;
  // Pointers, so that a program that never calls enable() need not link the codec.
  decltype(&zeros::pack) pack_ = nullptr;
  decltype(&zeros::unpack) unpack_ = nullptr;
  std::array<Buffer, kSlots> messages_;
  Buffer arrived_;
};

}  // namespace paropt
