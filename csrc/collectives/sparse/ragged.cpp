// The contract is in ragged.hpp.
#include "ragged.hpp"

#include <sys/mman.h>

#include <cstdlib>

#include "collectives/transport/batch.hpp"

namespace paropt {
namespace {

using Length = std::uint64_t;

// A message to a neighbor travels with its length up to here, and else follows it.
constexpr std::size_t kMaxShortMessage = 16 * 1024;

// Long messages get huge pages, as from NumPy: a copy between processes pins each page.
std::shared_ptr<char> allocated(std::size_t bytes) {
  constexpr std::size_t kHugePage = 2 * 1024 * 1024;
  void* memory = nullptr;
  if (posix_memalign(&memory, bytes < kHugePage ? 64 : kHugePage, bytes + 1))
    throw std::bad_alloc();
  if (bytes >= kHugePage) madvise(memory, bytes, MADV_HUGEPAGE);
  return {static_cast<char*>(memory), std::free};
}

}  // namespace

std::pair<Arrived, char*> Ragged::room_for(const Ranges& parts) {
  std::size_t bytes = 0;
  for (const Range& part : parts) bytes = std::max(bytes, part.end());
  auto block = std::find_if(blocks_.begin(), blocks_.end(),
                            [](const Block& one) { return one.memory.use_count() <= 1; });
  if (block == blocks_.end()) {
    std::rotate(blocks_.begin(), blocks_.begin() + 1, blocks_.end());
    *--block = {};  // the oldest now belongs to its result alone
  }
  if (!block->memory || block->bytes < bytes) {
    const std::size_t grown = std::max(bytes, block->bytes + block->bytes / 2);
    *block = {};
    *block = {allocated(grown), grown};
  }
  Arrived arrived{block->memory, std::vector<Span>(parts.size())};
  char* const all = block->memory.get();
  for (std::size_t i = 0; i < parts.size(); ++i) {
    arrived.messages[i] = {all + parts[i].begin, parts[i].bytes};
  }
  return {std::move(arrived), all};
}

std::size_t Ragged::memory() const {
  std::size_t bytes = 0;
  for (const Block& block : blocks_) bytes += block.bytes;
  return bytes;
}

Arrived Ragged::allgather(const char* own, const Ranges& parts) {
  auto [arrived, all] = room_for(parts);
  lane_.allgather(own, all, parts);
  return std::move(arrived);
}

Arrived Ragged::allgather(Span own) {
  const MessageBytes body{reinterpret_cast<const std::uint8_t*>(own.data), own.bytes};
  const bool fits = kFrameWord + own.bytes <= lane_.channel().duplex_bytes(own.bytes);
  const Frames& frames = frames_.announce({body.data, body, fits}, 0);
  // The long messages are gathered next, and the short ones, which have arrived, lie behind them.
  Ranges parts(frames.size()), long_parts(frames.size());
  std::size_t end = 0;
  for (std::size_t i = 0; i < frames.size(); ++i) {
    parts[i] = long_parts[i] = {end, frames[i].has_body ? 0 : frames[i].body.size};
    end = parts[i].end();
  }
  for (std::size_t i = 0; i < frames.size(); ++i) {
    if (frames[i].has_body) parts[i] = {end, frames[i].body.size}, end = parts[i].end();
  }
  auto [arrived, all] = room_for(parts);
  for (std::size_t i = 0; i < frames.size(); ++i) {
    if (frames[i].has_body) copy_own(all + parts[i].begin, frames[i].body.data, parts[i].bytes);
  }
  if (long_parts.back().end() > 0) lane_.allgather(own.data, all, long_parts);
  return std::move(arrived);
}

Arrived Ragged::share(Span own) {
  const std::vector<Shared> found = lane_.group()->share(own.data, own.bytes);
  Arrived arrived{found[0].data, {}};
  for (const Shared& one : found) arrived.messages.push_back({one.data.get(), one.bytes});
  return arrived;
}

Arrived Ragged::alltoall(const std::vector<Span>& given) {
  const std::size_t size = given.size(), bytes = size * sizeof(Length);
  char* const memory = lengths_.take(2 * bytes);
  Length* const lengths = reinterpret_cast<Length*>(memory);
  const char* lowest = given[0].data;
  for (const Span& span : given) lowest = std::min(lowest, span.data, std::less<>());
  Ranges sent(size), taken(size);
  for (std::size_t to = 0; to < size; ++to) {
    sent[to] = {static_cast<std::size_t>(given[to].data - lowest), lengths[to] = given[to].bytes};
  }
  const Ranges words = chunks_of({0, bytes}, size, sizeof(Length));
  lane_.alltoall(memory, words, memory + bytes, words);
  for (std::size_t from = 0; from < size; ++from) taken[from].bytes = lengths[size + from];
  taken = packed(std::move(taken));
  auto [arrived, all] = room_for(taken);
  lane_.alltoall(lowest, sent, all, taken);
  return std::move(arrived);
}

Arrived Ragged::with_neighbors(Span own, const Neighborhood& neighborhood) {
  constexpr std::size_t kSlot = sizeof(Length) + kMaxShortMessage;
  const std::vector<int>&sources = neighborhood.sources, &targets = neighborhood.targets;
  Channel& channel = lane_.channel();
  char* const head = lengths_.take((1 + sources.size()) * kSlot);
  const auto slot = [&](std::size_t j) { return head + (1 + j) * kSlot; };
  const std::size_t included = own.bytes <= kMaxShortMessage ? own.bytes : 0;
  *reinterpret_cast<Length*>(head) = own.bytes;
  copy_own(head + sizeof(Length), own.data, included);
  Batch batch(channel.comm, channel.duplex(own.bytes), channel.tags.neighbor_bytes);
  for (const int to : targets) {
    batch.transfers.emplace_back().send(batch.comm, to, batch.tag, head, sizeof(Length) + included);
    if (included < own.bytes) batch.send(to, own.data, own.bytes);
  }
  Ranges parts(sources.size());
  for (std::size_t j = 0, end = 0; j < sources.size(); ++j) {
    Transfer first;
    first.receive_up_to(batch.comm, sources[j], batch.tag, slot(j), kSlot);
    first.wait(channel.waiting);
    parts[j] = {end, *reinterpret_cast<Length*>(slot(j))};
    end = ceil_div(parts[j].end(), 64) * 64;  // each may be viewed as any type
  }
  auto [arrived, all] = room_for(parts);
  for (std::size_t j = 0; j < sources.size(); ++j) {
    const auto [begin, bytes] = parts[j];
    batch.piece = channel.duplex(bytes);
    bytes <= kMaxShortMessage ? copy_own(all + begin, slot(j) + sizeof(Length), bytes)
                              : batch.receive(sources[j], all + begin, bytes);
  }
  batch.wait(channel.waiting);
  // The lengths belong to the envelopes, which the traffic leaves out.
  counts().sent -= targets.size() * sizeof(Length);
  counts().received -= sources.size() * sizeof(Length);
  return std::move(arrived);
}

}  // namespace paropt
