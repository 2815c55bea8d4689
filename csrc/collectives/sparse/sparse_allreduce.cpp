// The first round of a sparse all-reduce, in which the ranks compare their arguments and agree on a
// scheme. The contract is in sparse_allreduce.hpp.
#include "sparse_allreduce.hpp"

#include <string>

#include "sparse_schemes.hpp"

namespace paropt {
namespace {

// Of all messages together. No scheme with a further round can beat gathering so few.
constexpr std::size_t kFewBytes = 8 * 1024;

// The head of a rank's first frame.
struct Record {
  Status status;
  std::uint64_t k, index_bytes;
  std::uint64_t memory;  // a digest
  std::uint64_t n, keep;
  std::uint16_t item, scheme;
  std::uint32_t mean;
};

// FNV-1a on words.
std::uint64_t digest(const SumMemory& memory) {
  const double union_size = memory.union_size.value_or(-1);
  auto hash = load<std::uint64_t>(reinterpret_cast<const std::uint8_t*>(&union_size));
  for (const std::uint64_t bound : memory.bounds) hash = (hash ^ bound) * 0x100000001b3;
  return hash;
}

bool fits(const MessageHeader& header, const SparseCall& call) {
  return header.n == call.n && (header.value_type == ValueType::float64) == (call.item == 8);
}

// If the header does not fit the vector, the checksum tells whether it is damaged.
MessageHeader checked_header(const SparseKernels& kernels, const SparseCall& call) {
  const MessageHeader header = kernels.read_header(call.message.data, call.message.size);
  if (!fits(header, call)) kernels.verify(call.message.data, call.message.size, header);
  return header;
}

Record record_of(const SparseCall& call, const MessageHeader& header, bool damaged) {
  return {{damaged},
          header.k,
          header.index_bytes,
          digest(call.memory),
          call.n,
          call.keep.value_or(UINT64_MAX),
          static_cast<std::uint16_t>(call.item),
          static_cast<std::uint16_t>(call.scheme),
          call.mean};
}

// The first few ranks whose field is not that of rank 0, as text.
template <class Field>
std::string ranks_that_differ(const Frames& frames, Field Record::* field) {
  std::string ranks;
  for (std::size_t rank = 1, shown = 0; rank < frames.size() && shown < 8; ++rank) {
    if (load<Record>(frames[rank].head).*field == load<Record>(frames[0].head).*field) continue;
    ranks += (shown++ ? ", " : "") + std::to_string(rank);
  }
  return ranks;
}

void compare_arguments(const Frames& frames) {
  const auto compare = [&](auto field, const char* name) {
    const std::string ranks = ranks_that_differ(frames, field);
    if (ranks.empty()) return;
    throw ArgumentsDiffer(std::string("sparse all-reduce: all ranks must pass the same ") + name +
                          ", but rank " + ranks + " passed a different one than rank 0");
  };
  compare(&Record::n, "length");
  compare(&Record::item, "bytes per value");
  compare(&Record::scheme, "scheme");
  compare(&Record::mean, "op");
  compare(&Record::keep, "keep");
}

// The fastest scheme for the messages that frame_of(rank) announces.
template <class FrameOf>
Scheme predicted(const SparseCall& call, const SumMemory& memory, int ranks, FrameOf frame_of) {
  Load all;
  double absent = 1;  // the chance that no rank selects an index, if they select at random
  for (int rank = 0; rank < ranks; ++rank) {
    const Frame frame = frame_of(rank);
    const auto record = load<Record>(frame.head);
    all.entries += record.k, all.bytes += frame.body.size, all.index_bytes += record.index_bytes;
    absent *= 1 - std::min(1.0, record.k / std::max<double>(1, call.n));
  }
  if (all.bytes <= kFewBytes) return Scheme::allgather;
  all.union_size = memory.union_size.value_or(call.n * (1 - absent));
  return choose_scheme(ranks, all, call.item, call.network);
}

// A rank sends its message at once if all would need it, were the other messages like its own.
bool expects_allgather(const SparseCall& call, const Frame& own, int ranks) {
  if (call.scheme != Scheme::automatic) return call.scheme == Scheme::allgather;
  return predicted(call, call.memory, ranks, [&](int) { return own; }) == Scheme::allgather;
}

Scheme agreed_scheme(const SparseCall& call, const SumMemory& memory, const Frames& frames) {
  if (call.scheme != Scheme::automatic) return call.scheme;
  if (std::all_of(frames.begin(), frames.end(), [](const Frame& one) { return one.has_body; })) {
    return Scheme::allgather;
  }
  return predicted(call, memory, frames.size(), [&](int rank) { return frames[rank]; });
}

template <class T, class I>
SparseResult run(const SparseContext& context, const Frames& frames) {
  // What the ranks remember only saves time, unless it differs: then they would part ways.
  const SumMemory forgotten;
  const SumMemory& memory =
      ranks_that_differ(frames, &Record::memory).empty() ? context.call.memory : forgotten;
  const Scheme scheme = agreed_scheme(context.call, memory, frames);
  if (scheme == Scheme::allgather) return SparseSum<T, I>(context).allgather(frames);
  if (scheme == Scheme::dense) return SparseSum<T, I>(context).dense();
  EntryCounts counts;
  for (const Frame& frame : frames) counts.push_back(load<Record>(frame.head).k);
  return SumByRanges<T, I>(context, scheme).run(counts, memory.bounds);
}

}  // namespace

bool is_for_another_vector(const SparseKernels& kernels, const SparseCall& call) {
  bool another = false;
  damage_in([&] { another = !fits(checked_header(kernels, call), call); });
  return another;
}

SparseResult sparse_allreduce(SparseTransport& transport, const SparseKernels& kernels,
                              SparseWorkspace& workspace, const SparseCall& call) {
  workspace.bound = 0;
  SparseContext context{transport, kernels, workspace, call, {}};
  const std::string damage = damage_in([&] { context.header = checked_header(kernels, call); });
  const Record record = record_of(call, context.header, !damage.empty());
  Frame own = frame_of(record, call.message, damage);
  own.has_body = expects_allgather(call, own, transport.size());
  const Frames& frames = transport.announce(own, sizeof record);
  throw_any_damage(transport, frames);
  compare_arguments(frames);
  if (call.n > std::uint64_t{1} << 32) {
    return (call.item == 4 ? run<float, std::uint64_t> : run<double, std::uint64_t>)(context,
                                                                                     frames);
  }
  return (call.item == 4 ? run<float, std::uint32_t> : run<double, std::uint32_t>)(context, frames);
}

}  // namespace paropt
