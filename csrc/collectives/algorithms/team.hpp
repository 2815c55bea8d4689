// Who takes part in an algorithm, and which bytes of a vector belong to whom.
#pragma once

#include <algorithm>
#include <cstddef>
#include <vector>

namespace paropt {

// Some ranks of a communicator. Algorithms number them by their index here.
struct Team {
  std::vector<int> ranks;
  int own = 0;  // the index of this rank

  int size() const { return static_cast<int>(ranks.size()); }
  // The index so many places after this rank's, around the ring; at most size() places back.
  int after(int places) const { return (own + size() + places) % size(); }
};

struct Range {
  std::size_t begin = 0;
  std::size_t bytes = 0;

  std::size_t end() const { return begin + bytes; }
  // One of its segments of `length` bytes; those past the end are empty.
  Range segment(std::size_t index, std::size_t length) const {
    const std::size_t at = std::min(bytes, index * length);
    return {begin + at, std::min(length, bytes - at)};
  }
  // One of `count` chunks of whole items. Their lengths differ by an item, the longer ones first.
  Range chunk(std::size_t index, std::size_t count, std::size_t item) const {
    const std::size_t each = bytes / item / count, longer = bytes / item % count;
    return {begin + (index * each + std::min(index, longer)) * item,
            (each + (index < longer)) * item};
  }
};

using Ranges = std::vector<Range>;

// The bytes on which a team works.
struct Stripe {
  Team team;
  Ranges ranges;
};

using Stripes = std::vector<Stripe>;

inline Ranges chunks_of(Range whole, int count, std::size_t item) {
  Ranges chunks(count);
  for (int i = 0; i < count; ++i) chunks[i] = whole.chunk(i, count, item);
  return chunks;
}

inline std::size_t longest(const Ranges& ranges) {
  std::size_t bytes = 0;
  for (const Range& range : ranges) bytes = std::max(bytes, range.bytes);
  return bytes;
}

inline std::size_t total(const Ranges& ranges) {
  std::size_t bytes = 0;
  for (const Range& range : ranges) bytes += range.bytes;
  return bytes;
}

// The same lengths without gaps, from `begin` on.
inline Ranges packed(Ranges ranges, std::size_t begin = 0) {
  for (Range& range : ranges) range.begin = begin, begin += range.bytes;
  return ranges;
}

// Think of the ranges as packed, and call visit(piece, at) for their pieces inside a window of
// that. The piece says where the bytes really are, and `at` where they are in the window.
template <class Visit>
void for_window(const Ranges& ranges, Range window, Visit visit) {
  std::size_t at = 0;
  for (const Range& range : ranges) {
    const std::size_t from = std::max(at, window.begin);
    const std::size_t to = std::min(at + range.bytes, window.end());
    if (from < to) visit(Range{range.begin + from - at, to - from}, from - window.begin);
    at += range.bytes;
  }
}

// The ranges of each rank of a node.
using Shares = std::vector<Ranges>;

inline std::size_t longest(const Shares& shares) {
  std::size_t bytes = 0;
  for (const Ranges& share : shares) bytes = std::max(bytes, total(share));
  return bytes;
}

}  // namespace paropt
