// The contract is in shared_moves.hpp.
#include "shared_moves.hpp"

#include "base/common.hpp"

namespace paropt {
namespace {

constexpr std::size_t kLine = 64;
// Bytes of a window. The first and the last one overlap with nothing, and long ones leave the
// cache.
constexpr std::size_t kMinWindow = 32 * 1024;
constexpr std::size_t kMaxWindow = 128 * 1024;

std::size_t window_of(const SharedGroup& group, std::size_t bytes) {
  if (!group.own_core()) return SharedGroup::kCarried;
  return std::clamp(bytes / 16 / kLine * kLine, kMinWindow, kMaxWindow);
}

// The bytes of a window for each other rank, and which of these cells belongs to a rank.
std::size_t cell_of(const SharedGroup& group, std::size_t window) {
  return std::min(window, SharedGroup::kCarried / std::max(1, group.size() - 1) / kLine * kLine);
}
std::size_t cell_index(int writer, int reader) { return reader - (reader > writer); }

// Call round(window) for each window, and once for no bytes.
template <class Round>
void for_rounds(std::size_t bytes, std::size_t length, Round round) {
  std::size_t at = 0;
  do {
    round(Range{at, std::min(length, bytes - at)});
  } while ((at += length) < bytes);
}

// A call of several rounds must not begin unless all ranks agree on their number.
void publish(SharedGroup& group, std::uint64_t asked, Range window, std::size_t bytes) {
  group.publish(asked);
  if (window.begin == 0 && window.bytes < bytes) group.compare(asked);
}

std::uint64_t asking(Request request, std::size_t bytes) {
  return fingerprint(request, Dtype::float32, bytes);
}

}  // namespace

void shared_barrier(SharedGroup& group) {
  group.publish(asking(Request::barrier, 0), {}, nullptr, 0);
  group.compare(asking(Request::barrier, 0));
}

void shared_broadcast(SharedGroup& group, int root, char* data, std::size_t bytes) {
  if (group.size() == 1) return;
  const std::uint64_t asked = rooted(asking(Request::broadcast, bytes), root);
  for_rounds(bytes, window_of(group, bytes), [&](Range window) {
    char* const payload = group.claim(window.bytes);
    if (group.rank() == root) copy_between(payload, data + window.begin, window.bytes);
    publish(group, asked, window, bytes);
    if (group.rank() == root) return;
    group.compare_with(root, asked);
    copy_between(data + window.begin, group.payload(root, window.bytes), window.bytes);
  });
}

void shared_allgather(SharedGroup& group, const Shares& shares, const char* own, char* data,
                      std::size_t checked) {
  if (group.size() == 1 && own == nullptr) return;
  const std::uint64_t asked = asking(Request::gather, checked);
  const std::size_t bytes = longest(shares);
  for_rounds(bytes, window_of(group, bytes), [&](Range window) {
    const auto source = [&](Range piece, std::size_t at) {
      return own ? own + window.begin + at : data + piece.begin;
    };
    char* const payload = group.claim(window.bytes);
    for_window(shares[group.rank()], window, [&](Range piece, std::size_t at) {
      copy_between(payload + at, source(piece, at), piece.bytes);
    });
    group.publish(asked);
    for_window(shares[group.rank()], window, [&](Range piece, std::size_t at) {
      copy_own(data + piece.begin, source(piece, at), piece.bytes);
    });
    group.compare(asked);
    for (int step = 1; step < group.size(); ++step) {
      const int other = (group.rank() + step) % group.size();
      for_window(shares[other], window, [&](Range piece, std::size_t at) {
        copy_between(data + piece.begin, group.payload(other, window.bytes) + at, piece.bytes);
      });
    }
  });
}

void shared_gather(SharedGroup& group, int root, const char* own, char* all, std::size_t bytes) {
  const std::uint64_t asked = rooted(asking(Request::to_root, bytes), root);
  for_rounds(bytes, window_of(group, bytes), [&](Range window) {
    char* const payload = group.claim(window.bytes);
    if (group.rank() != root) copy_between(payload, own + window.begin, window.bytes);
    publish(group, asked, window, bytes);
    if (group.rank() != root) return;
    copy_own(all + root * bytes + window.begin, own + window.begin, window.bytes);
    for (int other = 0; other < group.size(); ++other) {
      if (other == root) continue;
      group.compare_with(other, asked);
      copy_between(all + other * bytes + window.begin, group.payload(other, window.bytes),
                   window.bytes);
    }
  });
}

void shared_scatter(SharedGroup& group, int root, const char* all, char* own, std::size_t bytes) {
  const std::uint64_t asked = rooted(asking(Request::from_root, bytes), root);
  for_rounds(bytes, cell_of(group, window_of(group, bytes)), [&](Range window) {
    const std::size_t carried = (group.size() - 1) * window.bytes;
    const auto cell = [&](int reader) { return cell_index(root, reader) * window.bytes; };
    const auto part = [&](int reader) { return all + reader * bytes + window.begin; };
    char* const payload = group.claim(carried);
    for (int other = 0; group.rank() == root && other < group.size(); ++other) {
      if (other != root) copy_between(payload + cell(other), part(other), window.bytes);
    }
    publish(group, asked, window, bytes);
    if (group.rank() == root) return copy_own(own + window.begin, part(root), window.bytes);
    group.compare_with(root, asked);
    copy_between(own + window.begin, group.payload(root, carried) + cell(group.rank()),
                 window.bytes);
  });
}

std::size_t shared_part_limit(const SharedGroup& group) {
  return cell_of(group, kMinWindow) - sizeof(std::uint64_t);
}

// A cell has the length of its part, and then the part if it fits. The record has the stride.
void shared_alltoall(SharedGroup& group, const char* in, const Ranges& given, char* out,
                     const Ranges& taken) {
  constexpr std::size_t kHeader = sizeof(std::uint64_t);
  const std::size_t limit = shared_part_limit(group), others = group.size() - 1;
  const std::size_t stride = kHeader + std::min(limit, longest(given));
  const int rank = group.rank();
  char* const payload = group.claim(others * stride);
  for (int other = 0; other < group.size(); ++other) {
    if (other == rank) continue;
    char* const cell = payload + cell_index(rank, other) * stride;
    const std::uint64_t bytes = given[other].bytes;
    std::memcpy(cell, &bytes, kHeader);
    if (bytes <= limit) copy_between(cell + kHeader, in + given[other].begin, bytes);
  }
  group.publish(asking(Request::alltoall, 0), {stride, 0});
  group.compare(asking(Request::alltoall, 0));
  for (int other = 0; other < group.size(); ++other) {
    if (other == rank) continue;
    const std::size_t theirs = group.places_of(other).in;
    const char* const cell =
        group.payload(other, others * theirs) + cell_index(other, rank) * theirs;
    std::uint64_t bytes;
    std::memcpy(&bytes, cell, kHeader);
    if (bytes != taken[other].bytes) {
      throw std::runtime_error("rank " + std::to_string(other) + " sent " + std::to_string(bytes) +
                               " bytes where " + std::to_string(taken[other].bytes) +
                               " were expected; send_counts and recv_counts must match");
    }
    if (bytes <= limit) copy_between(out + taken[other].begin, cell + kHeader, bytes);
  }
}

}  // namespace paropt
