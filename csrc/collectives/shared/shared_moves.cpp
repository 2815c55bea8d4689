// The contract is in shared_moves.hpp.
#include "shared_moves.hpp"

#include "base/common.hpp"
#include "collectives/transport/transfer.hpp"

namespace paropt {
namespace {

constexpr std::size_t kLine = 64;
// Bytes of a window. The first and the last one overlap with nothing, and long ones leave the
// cache.
constexpr std::size_t kMinWindow = 32 * 1024;
constexpr std::size_t kMaxWindow = 128 * 1024;
constexpr int kFewReaders = 8;

std::size_t window_of(const SharedGroup& group, std::size_t bytes) {
  if (group.has_long_rounds(bytes)) return group.slot_bytes();
  if (!group.own_core()) return SharedGroup::kCarried;
  return std::clamp(bytes / 16 / kLine * kLine, kMinWindow, kMaxWindow);
}

// The bytes of a window for each other rank, and which of these cells belongs to a rank.
std::size_t cell_of(const SharedGroup& group, std::size_t window) {
  return std::min(window, group.slot_bytes() / std::max(1, group.size() - 1) / kLine * kLine);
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

void publish(SharedGroup& group, std::uint64_t asked, Range window) {
  group.publish(asked);
  if (window.begin == 0) group.compare(asked);
}

bool is_direct(const SharedGroup& group, std::size_t bytes) {
  return group.reads_others() && bytes > kMaxWindow;
}

// Return call(), during which other ranks access this rank's buffer if it is `exposed`.
template <class Call>
bool exposing(bool exposed, Call call) {
  try {
    return call();
  } catch (const Mismatch&) {
    throw;
  } catch (...) {
    transfers_left += exposed;  // a late rank may still access the buffer
    throw;
  }
}

// Publish the address of a buffer, and a flag. Then call copies(), which may access all buffers.
// False on all ranks if a copy has failed. None changes an input, so the call can be repeated.
template <class Copies>
bool copy_directly(SharedGroup& group, std::uint64_t asked, const char* own, bool flag,
                   Copies copies) {
  return exposing(true, [&] {
    group.publish(asked, {reinterpret_cast<std::uint64_t>(own), flag}, nullptr, 0);
    group.compare(asked);
    copies();
    return group.finish_copies();
  });
}

void copy_locally(const SharedGroup& group, char* to, const char* from, std::size_t bytes) {
  group.threads().copy(copy_own, to, from, bytes);
}

void copy_from_slot(const SharedGroup& group, char* to, const char* from, std::size_t bytes) {
  group.threads().copy(copy_between, to, from, bytes);
}

// From or to a range of the buffer that a rank has published.
void read(SharedGroup& group, int rank, Range range, char* to) {
  const std::uint64_t address = group.places_of(rank).in + range.begin;
  if (rank == group.rank())
    return copy_locally(group, to, reinterpret_cast<char*>(address), range.bytes);
  group.read(rank, to, address, range.bytes);
}

void write(SharedGroup& group, int rank, Range range, const char* from) {
  const std::uint64_t address = group.places_of(rank).in + range.begin;
  if (rank == group.rank())
    return copy_locally(group, reinterpret_cast<char*>(address), from, range.bytes);
  group.write(rank, from, address, range.bytes);
}

// The root writes one chunk to all ranks while they read the rest, so that all are equally busy.
void broadcast_directly(SharedGroup& group, int root, char* data, std::size_t bytes) {
  const Range written = Range{0, bytes}.chunk(root, group.size(), kLine);
  for (int other = 0; group.rank() == root && other < group.size(); ++other) {
    write(group, other, written, data + written.begin);
  }
  read(group, root, {0, written.begin}, data);
  read(group, root, {written.end(), bytes - written.end()}, data + written.end());
}

// The root's own copy is the cheaper one, so it also reads the start of a single other part.
void gather_directly(SharedGroup& group, int root, const char* own, char* all, std::size_t bytes) {
  const std::size_t start = group.size() == 2 ? bytes / 4 / kLine * kLine : 0;
  if (group.rank() != root)
    return write(group, root, {group.rank() * bytes + start, bytes - start}, own + start);
  copy_locally(group, all + root * bytes, own, bytes);
  if (start > 0) read(group, 1 - root, {0, start}, all + (1 - root) * bytes);
}

// The flag of a rank says that its share is packed.
void allgather_directly(SharedGroup& group, const Shares& shares, const Pieces& data,
                        ThreadedWork& work) {
  for (int step = 0; step < group.size(); ++step) {
    const int other = (group.rank() + step) % group.size();
    for_window(shares[other], {0, SIZE_MAX}, [&](Range piece, std::size_t at) {
      const bool packed = group.places_of(other).out;
      const auto place = reinterpret_cast<std::uint64_t>(data.contiguous(piece.begin, piece.bytes));
      const std::size_t from = packed ? at : piece.begin;
      if (step == 0 && place == group.places_of(other).in + from) return;
      work.add(piece.bytes, [=, &group, &data](Range part) {
        data.for_tiles<char>(piece.begin + part.begin, part.bytes, 1,
                             [&](char* to, auto done, auto bytes) {
                               read(group, other, {from + part.begin + done, bytes}, to);
                             });
      });
    });
  }
}

// Copy a window of the other ranks' shares from their records.
void take_shares(const SharedGroup& group, const Shares& shares, Range window, const Pieces& data) {
  group.threads().divide(2 * (group.size() - 1) * window.bytes, [&](ThreadedWork& work) {
    for (int step = 1; step < group.size(); ++step) {
      const int other = (group.rank() + step) % group.size();
      const char* const payload = group.payload(other, window.bytes);
      for_window(shares[other], window, [&](Range piece, std::size_t at) {
        work.write(copy_between, data, piece, payload + at);
      });
    }
  });
}

std::uint64_t asking(Collective request, std::size_t bytes) {
  return fingerprint(request, Dtype::float32, bytes);
}

// In an all-to-all, a cell has the address and length of its part, and then the part if it fits the
// `room`. The record has the length of a cell, and whether any part has not fitted.
void publish_parts(SharedGroup& group, const char* in, const Ranges& given, std::size_t room) {
  const std::size_t stride = sizeof(Range) + std::min(room, longest(given));
  char* const payload = group.claim((group.size() - 1) * stride);
  for (int other = group.rank(); (other = (other + 1) % group.size()) != group.rank();) {
    char* const cell = payload + cell_index(group.rank(), other) * stride;
    const Range part{reinterpret_cast<std::size_t>(in + given[other].begin), given[other].bytes};
    std::memcpy(cell, &part, sizeof part);
    if (part.bytes <= room) group.offer(cell + sizeof part, in + given[other].begin, part.bytes);
  }
  group.publish(asking(Collective::alltoall, 0), {stride, longest(given) > room});
}

// Return the length of the part from that rank, and copy it if it is as expected.
std::size_t take_part(SharedGroup& group, int other, char* to, std::size_t expected,
                      std::size_t room) {
  const std::size_t stride = group.places_of(other).in;
  const char* const cell =
      group.payload(other, (group.size() - 1) * stride) + cell_index(other, group.rank()) * stride;
  Range part;
  std::memcpy(&part, cell, sizeof part);
  if (part.bytes != expected) return part.bytes;
  if (part.bytes <= room) {
    copy_between(to, cell + sizeof part, part.bytes);
  } else if (group.reads_others()) {
    group.read(other, to, part.begin, part.bytes);
  }
  return part.bytes;
}

}  // namespace

void shared_broadcast(SharedGroup& group, int root, char* data, std::size_t bytes) {
  if (group.size() == 1) return;
  const std::uint64_t asked = rooted(asking(Collective::broadcast, bytes), root);
  // Many readers of the same pages would queue for the kernel's locks.
  if (is_direct(group, bytes) && group.size() <= kFewReaders) {
    const auto copies = [&] { broadcast_directly(group, root, data, bytes); };
    if (copy_directly(group, asked, data, false, copies)) return;
  }
  for_rounds(bytes, window_of(group, bytes), [&](Range window) {
    char* const payload = group.claim(window.bytes);
    if (group.rank() == root) group.offer(payload, data + window.begin, window.bytes);
    publish(group, asked, window);
    if (group.rank() == root) return;
    group.await_record(root);
    copy_from_slot(group, data + window.begin, group.payload(root, window.bytes), window.bytes);
  });
}

void shared_allgather(SharedGroup& group, const Shares& shares, const char* own, char* data,
                      std::size_t checked, bool receives) {
  shared_allgather(group, shares, own ? own : data, own != nullptr, {data, SIZE_MAX}, checked,
                   receives);
}

void shared_allgather(SharedGroup& group, const Shares& shares, const char* own, bool packed,
                      const Pieces& data, std::size_t checked, bool receives) {
  const bool is_in_place = !packed && data.is_contiguous() && data.find(0).first == own;
  if (group.size() == 1 && is_in_place) return;
  const std::uint64_t asked = asking(Collective::gather, checked);
  const std::size_t bytes = longest(shares);
  if (is_direct(group, bytes) && group.size() <= kFewReaders) {
    const auto copies = [&] {
      if (!receives) return;
      std::size_t touched = 0;
      for (const Ranges& share : shares) touched += 2 * total(share);
      group.threads().divide(
          touched, [&](ThreadedWork& work) { allgather_directly(group, shares, data, work); });
    };
    if (copy_directly(group, asked, own, packed, copies)) return;
  }
  for_rounds(bytes, window_of(group, bytes), [&](Range window) {
    const auto source = [&](Range piece, std::size_t at) {
      return own + (packed ? window.begin + at : piece.begin);
    };
    char* const payload = group.claim(window.bytes);
    const auto copy_share = [&](ThreadedWork::Copy how, bool to_payload) {
      group.threads().divide(2 * window.bytes, [&](ThreadedWork& work) {
        for_window(shares[group.rank()], window, [&](Range piece, std::size_t at) {
          to_payload ? work.copy(how, payload + at, source(piece, at), piece.bytes)
                     : work.write(how, data, piece, source(piece, at));
        });
      });
    };
    copy_share(group.offering(), true);
    group.publish(asked);
    if (!is_in_place) copy_share(copy_own, false);
    group.compare(asked);
    if (receives) take_shares(group, shares, window, data);
  });
}

void shared_gather(SharedGroup& group, int root, const char* own, char* all, std::size_t bytes) {
  const std::uint64_t asked = rooted(asking(Collective::to_root, bytes), root);
  const bool is_root = group.rank() == root;
  if (is_direct(group, bytes)) {
    const auto copies = [&] { gather_directly(group, root, own, all, bytes); };
    if (copy_directly(group, asked, is_root ? all : own, false, copies)) return;
  }
  for_rounds(bytes, window_of(group, 8 * bytes), [&](Range window) {
    char* const payload = group.claim(window.bytes);
    if (!is_root) group.offer(payload, own + window.begin, window.bytes);
    group.publish(asked);
    if (is_root)
      copy_locally(group, all + root * bytes + window.begin, own + window.begin, window.bytes);
    if (is_root || window.begin == 0) group.compare(asked);
    for (int other = 0; is_root && other < group.size(); ++other) {
      if (other == root) continue;
      copy_from_slot(group, all + other * bytes + window.begin, group.payload(other, window.bytes),
                     window.bytes);
    }
  });
}

void shared_scatter(SharedGroup& group, int root, const char* all, char* own, std::size_t bytes) {
  const std::uint64_t asked = rooted(asking(Collective::from_root, bytes), root);
  if (is_direct(group, bytes)) {
    const auto copies = [&] { read(group, root, {group.rank() * bytes, bytes}, own); };
    if (copy_directly(group, asked, all, false, copies)) return;
  }
  for_rounds(bytes, cell_of(group, window_of(group, bytes)), [&](Range window) {
    const std::size_t carried = (group.size() - 1) * window.bytes;
    const auto cell = [&](int reader) { return cell_index(root, reader) * window.bytes; };
    const auto part = [&](int reader) { return all + reader * bytes + window.begin; };
    char* const payload = group.claim(carried);
    for (int other = 0; group.rank() == root && other < group.size(); ++other) {
      if (other != root) group.offer(payload + cell(other), part(other), window.bytes);
    }
    publish(group, asked, window);
    if (group.rank() == root)
      return copy_locally(group, own + window.begin, part(root), window.bytes);
    group.await_record(root);
    copy_from_slot(group, own + window.begin, group.payload(root, carried) + cell(group.rank()),
                   window.bytes);
  });
}

std::size_t shared_alltoall(SharedGroup& group, const char* in, const Ranges& given, char* out,
                            const Ranges& taken) {
  const std::size_t room = cell_of(group, kMinWindow) - sizeof(Range);
  bool any_long = longest(given) > room;
  std::string fault;
  publish_parts(group, in, given, room);
  const bool complete = exposing(any_long && group.reads_others(), [&] {
    group.compare(asking(Collective::alltoall, 0));
    for (int other = group.rank(); (other = (other + 1) % group.size()) != group.rank();) {
      any_long = any_long || group.places_of(other).out;
      const auto [begin, expected] = taken[other];
      const std::size_t sent = take_part(group, other, out + begin, expected, room);
      if (sent == expected) continue;
      fault = "rank " + std::to_string(other) + " sent " + std::to_string(sent) + " bytes where " +
              std::to_string(expected) + " were expected; send_counts and recv_counts must match";
    }
    return !any_long || (group.reads_others() && group.finish_copies());
  });
  if (fault.empty()) return complete ? SIZE_MAX : room + 1;
  if (complete) throw InStep(fault);
  throw std::runtime_error(fault);  // the other ranks go on to send messages
}

}  // namespace paropt
