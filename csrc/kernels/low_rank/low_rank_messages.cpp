// The streams of a chunk become messages, and messages become sums.

#include <algorithm>
#include <utility>

#include "base/parallel.hpp"
#include "base/scratch.hpp"
#include "kernels/quantization/few_bits.hpp"
#include "low_rank.hpp"

namespace paropt::low_rank {
namespace {

using few_bits::kRow;

constexpr std::size_t kBatch = 16;  // the most records of a task
constexpr std::size_t kRecordEntries[kStreams] = {kRow, kRow, kFlagWord, kSyncBlock};
constexpr Stream kAllStreams[] = {kSmall, kCoefficients, kFlags, kResidual};

int bits_in(Stream stream) { return stream == kSmall ? kSmallBits : kCoefficientBits; }

// Consecutive records of a stream in one shard, and the offset of their bytes in the message.
struct Batch {
  Stream stream;
  std::size_t shard, first, end, offset;

  std::size_t first_entry() const { return first * kRecordEntries[stream]; }
  std::size_t entries(const Chunk& chunk) const {
    return std::min(end * kRecordEntries[stream], chunk.lengths[stream]) - first_entry();
  }
};

// Visit the shards [first, end) in one loop: on many nodes, each is too short for the threads.
template <class Visit>
void all_batches(const Format& format, std::size_t first, std::size_t end, Stream stream,
                 const Visit& visit) {
  const auto& bounds = format.bounds[stream];
  const std::size_t records = bounds[end] - bounds[first],
                    work = 16 * records * kRecordEntries[stream];
  const std::size_t threads = threads_for(work);
  const std::size_t length =
      threads == 1 ? kBatch : std::clamp<std::size_t>(records / (2 * threads), 1, kBatch);
  std::size_t longest = 0;
  for (std::size_t shard = first; shard < end; ++shard) {
    longest = std::max(longest, bounds[shard + 1] - bounds[shard]);
  }
  const std::size_t per_shard = ceil_div(longest, length);
  parallel_for((end - first) * per_shard, work, [&](std::size_t i) {
    const std::size_t shard = first + i / per_shard, at = bounds[shard] + i % per_shard * length;
    const std::size_t stop = std::min(bounds[shard + 1], at + length);
    if (at < stop) visit(Batch{stream, shard, at, stop, format.offset(stream, at)});
  });
}

// Call visit(entries, n, offset) for the blocks of a batch that each matrix has. No block spans two
// matrices: its values share their magnitudes, so one matrix would get the noise of the other.
template <class Visit>
void all_spans(const Format& format, const Batch& batch, const Visit& visit) {
  const auto& matrices = format.chunk.matrices;
  auto matrix = std::partition_point(matrices.begin(), matrices.end(), [&](const Matrix& one) {
    return one.first_block <= batch.first;
  });
  --matrix;
  for (std::size_t block = batch.first, offset = batch.offset; block < batch.end; ++matrix) {
    const std::size_t at = (block - matrix->first_block) * kSyncBlock;
    const std::size_t n = std::min(matrix->entries() - at, (batch.end - block) * kSyncBlock);
    visit(format.chunk.values[kResidual] + matrix->first_entry + at, n, offset);
    block += ceil_div(n, kSyncBlock), offset += format.code.bytes(n);
  }
}

// values += factor * the mean of some quantized messages, which have no second moments.
void add_mean(few_bits::Messages messages, int bits, float factor, float* values, std::size_t n) {
  std::uint16_t square[kBatch * kRow] = {};
  float mean[kBatch * kRow];
  few_bits::decode<float>(messages, square, bits, {0, 1}, mean, n);
  for (std::size_t i = 0; i < n; ++i) values[i] += factor * mean[i];
}

void pack_batch(const Format& format, const Batch& batch, std::uint8_t* out) {
  if (batch.stream == kResidual) {
    return all_spans(format, batch, [&](float* entries, std::size_t n, std::size_t offset) {
      select_blocks(entries, n, format.code, out + offset);
    });
  }
  float* const values = format.chunk.values[batch.stream] + batch.first_entry();
  const std::size_t n = batch.entries(format.chunk);
  out += batch.offset;
  if (batch.stream == kFlags) {
    for (std::size_t i = 0; i < n; i += 8) {
      unsigned byte = 0;
      for (unsigned bit = 0; bit < 8; ++bit) byte |= unsigned{values[i + bit] > 0} << bit;
      out[i / 8] = static_cast<std::uint8_t>(byte);
    }
    return;
  }
  // With an empty residual the encoder rounds to the nearest code, without one stochastically.
  std::uint16_t square[kBatch * kRow] = {}, errors[kBatch * kRow] = {};
  const bool feedback = batch.stream == kCoefficients;
  const int bits = bits_in(batch.stream);
  few_bits::encode<float>(values, n, feedback ? errors : nullptr, square, bits, out);
  if (feedback) add_mean({out, 1}, bits, -1, values, n);
}

// Add the records of a batch to a vector like its stream, which is not the residual.
void add_batch(const Chunk& chunk, const Batch& batch, const BlockMessages& messages, float* sums) {
  sums += batch.first_entry();
  const std::size_t n = batch.entries(chunk), count = messages.size();
  if (batch.stream == kFlags) {
    for (std::size_t i = 0; i < n; i += 8) {
      unsigned byte = 0;
      for (const std::uint8_t* message : messages) byte |= message[batch.offset + i / 8];
      for (unsigned bit = 0; bit < 8; ++bit) sums[i + bit] += static_cast<float>(byte >> bit & 1);
    }
    return;
  }
  const int bits = bits_in(batch.stream);
  const std::size_t bytes = (batch.end - batch.first) * few_bits::record_bytes(bits);
  const Scratch<std::uint8_t> joined(count * bytes);
  for (std::size_t i = 0; i < count; ++i) {
    std::copy_n(messages[i] + batch.offset, bytes, joined + i * bytes);
  }
  add_mean({joined, count}, bits, static_cast<float>(count), sums, n);
}

void add_to_stream(const Format& format, const Batch& batch, const BlockMessages& messages) {
  if (batch.stream != kResidual) {
    return add_batch(format.chunk, batch, messages, format.chunk.values[batch.stream]);
  }
  all_spans(format, batch, [&](float* entries, std::size_t n, std::size_t offset) {
    BlockMessages records = messages;
    for (const std::uint8_t*& one : records) one += offset;
    block_add(entries, n, records, format.code);
  });
}

}  // namespace

Chunk::Chunk(std::vector<Matrix> all, std::vector<std::size_t> others)
    : matrices(std::move(all)), small(std::move(others)) {
  const auto take = [](std::size_t& end, std::size_t n) { return std::exchange(end, end + n); };
  for (Matrix& one : matrices) {
    for (const Side& side : {one.rows, one.columns}) {
      if (side.n == 0 || side.rank > std::min(side.n, subspace::kSegment / 2)) {
        throw std::invalid_argument("a side needs entries, and a rank of at most these and 64");
      }
    }
    one.first_entry = take(lengths[kResidual], one.entries());
    one.first_coefficient = take(lengths[kCoefficients], one.coefficients());
    one.first_flag = take(lengths[kFlags], one.flags());
    one.first_block = take(records[kResidual], ceil_div(one.entries(), kSyncBlock));
  }
  for (Matrix& one : matrices) one.chunk_entries = lengths[kResidual];
  for (const std::size_t n : small) lengths[kSmall] += ceil_div(n, kRow) * kRow;
  lengths[kFlags] = ceil_div(lengths[kFlags], kFlagWord) * kFlagWord + 2 * kChecksumBits;
  for (const Stream stream : {kSmall, kCoefficients, kFlags}) {
    records[stream] = ceil_div(lengths[stream], kRecordEntries[stream]);
  }
}

Format::Format(const Chunk& of, Bounds given, BlockCode block_code)
    : chunk(of), bounds(std::move(given)), code(block_code), block_offsets_{0}, starts_{0} {
  for (const Stream stream : kAllStreams) {
    const auto& own = bounds[stream];
    if (own.size() < 2 || own.size() != bounds[0].size() || own[0] != 0 ||
        !std::is_sorted(own.begin(), own.end()) || (own.back() != 0 && !has(stream))) {
      throw std::invalid_argument("the shards must have all records of a stream, or none");
    }
  }
  for (const Matrix& one : chunk.matrices) {
    for (std::size_t at = 0; at < one.entries(); at += kSyncBlock) {
      const std::size_t n = std::min(kSyncBlock, one.entries() - at);
      block_offsets_.push_back(block_offsets_.back() + code.bytes(n));
    }
  }
  for (std::size_t shard = 0; shard < shards(); ++shard) {
    for (const Stream stream : kAllStreams) {
      starts_.push_back(starts_.back() + bytes_before(stream, bounds[stream][shard + 1]) -
                        bytes_before(stream, bounds[stream][shard]));
    }
  }
}

std::size_t Format::bytes_before(Stream stream, std::size_t record) const {
  if (stream == kResidual) return block_offsets_[record];
  return record * (stream == kFlags ? kFlagWord / 8 : few_bits::record_bytes(bits_in(stream)));
}

std::size_t Format::offset(Stream stream, std::size_t record) const {
  const auto& own = bounds[stream];
  const std::size_t shard = std::upper_bound(own.begin(), own.end(), record) - own.begin() - 1;
  return starts_[shard * kStreams + stream] + bytes_before(stream, record) -
         bytes_before(stream, own[shard]);
}

void pack(const Format& format, std::optional<std::size_t> owned, std::uint8_t* out) {
  for (const Stream stream : kAllStreams) {
    all_batches(format, 0, format.shards(), stream, [&](const Batch& batch) {
      if (batch.shard != owned) pack_batch(format, batch, out);
    });
  }
}

void combine(const Format& format, std::size_t shard, const BlockMessages& arrived,
             std::uint8_t* out) {
  for (const Stream stream : kAllStreams) {
    all_batches(format, shard, shard + 1, stream, [&](Batch batch) {
      batch.offset -= format.start(shard);
      if (!arrived.empty()) add_to_stream(format, batch, arrived);
      pack_batch(format, batch, out);
    });
  }
}

void sum_stream(const Messages& messages, Stream stream, float* out) {
  const Format& format = *messages.format;
  all_batches(format, 0, format.shards(), stream, [&](const Batch& batch) {
    std::fill_n(out + batch.first_entry(), batch.entries(format.chunk), 0.0f);
    add_batch(format.chunk, batch, messages.bytes, out);
  });
}

}  // namespace paropt::low_rank
