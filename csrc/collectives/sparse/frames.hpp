// What a rank contributes to an all-gather of unknown lengths, and its bytes on the way.
//
// A frame is a word of 8 bytes, a head whose length all ranks know, and perhaps the body. The word
// is twice the length of the body, plus one if the body is included.
#pragma once

#include <algorithm>
#include <vector>

#include "base/common.hpp"
#include "kernels/sparse_allreduce/message.hpp"

namespace paropt {

struct Frame {
  const std::uint8_t* head;
  MessageBytes body;
  bool has_body;  // else only its size is known
};

using Frames = std::vector<Frame>;  // by rank

constexpr std::size_t kFrameWord = 8;

inline std::size_t frame_bytes(const Frame& frame, std::size_t head_bytes) {
  return kFrameWord + head_bytes + (frame.has_body ? frame.body.size : 0);
}

inline void write_frame(const Frame& frame, std::size_t head_bytes, std::uint8_t* out) {
  store<std::uint64_t>(out, 2 * frame.body.size + frame.has_body);
  out = std::copy_n(frame.head, head_bytes, out + kFrameWord);
  if (frame.has_body) std::copy_n(frame.body.data, frame.body.size, out);
}

// Read the frame at the start of `bytes`, which are not trusted. Throws std::runtime_error.
inline Frame read_frame(MessageBytes bytes, std::size_t head_bytes) {
  if (bytes.size >= kFrameWord + head_bytes) {
    const auto word = load<std::uint64_t>(bytes.data);
    const std::uint8_t* const head = bytes.data + kFrameWord;
    const Frame frame{head, {head + head_bytes, word / 2}, word % 2 == 1};
    const bool plausible = frame.body.size <= 32 * kMaxEntries;  // sums of these cannot overflow
    if (plausible && frame_bytes(frame, head_bytes) <= bytes.size) return frame;
  }
  throw std::runtime_error(
      "another rank sent bytes that belong to another collective; all ranks must call the same "
      "collectives in the same order");
}

}  // namespace paropt
