// The decoder of topk_message.hpp. It verifies all messages. Then each thread decodes the few
// entries that it needs for a tile of the sum, which stays in the L1 cache.
#include <mutex>
#include <string>

#include "kernels/index_encoding/index_ranges.hpp"
#include "kernels/quantization/quantize.hpp"
#include "reduce.hpp"
#include "topk_message.hpp"

namespace paropt {
namespace {

constexpr std::size_t kTile = 512;  // entries
// A shorter sum is probably in the caches, where long tiles are cleared fastest.
constexpr std::size_t kCachedBytes = 2 * 1024 * 1024, kCachedTile = 4096;

// Unlike stores that bypass the caches, these let the memory work while entries are decoded.
template <class T>
void clear_tile(T* tile, std::size_t count) {
  constexpr std::size_t kLine = 64 / sizeof(T);
  for (; count >= kLine; tile += kLine, count -= kLine) fetch_ahead(tile), std::memset(tile, 0, 64);
  std::fill_n(tile, count, T{0});
}

struct Verified {
  const std::uint8_t *units, *values;
  MessageHeader header;
  IndexReader indices;
};

template <class T>
Verified verified(MessageBytes message, const TopKRange& range) {
  const std::size_t skipped = std::min(range.unit_bytes<T>(), message.size);
  const std::uint8_t* const data = message.data + skipped;
  const MessageHeader header = read_header(data, message.size - skipped);
  if (header.n != range.n || header.value_type == ValueType::float64) {
    throw FormatError("message must have quantized values for " + std::to_string(range.n) +
                      " entries, got one for " + std::to_string(header.n));
  }
  if (range.borders && load<std::uint64_t>(message.data) != range.scales_checksum(message.data)) {
    throw FormatError("message must begin with " + std::to_string(range.blocks) +
                      " scales and their checksum");
  }
  verify_message(data, message.size - skipped, header);
  return {message.data, message.data + message.size - value_bytes(header.value_type, header.k),
          header,
          IndexReader(data + kHeaderBytes, header.index_bytes, header.n, header.k, header.codec)};
}

// Reads the entries of a message in their order, a piece at a time.
template <class T, class I>
class Cursor {
 public:
  void open(const Verified& message, const TopKRange& range, T scale, std::size_t position) {
    message_ = &message, range_ = &range, scale_ = scale, peak = 0;
    piece_ = message.indices.piece_at(position);
    read_piece();
    at_ = std::lower_bound(indices_, indices_ + count_, position) - indices_;
  }

  // Add the entries in [begin, end) to a tile.
  void add_to(T* tile, std::size_t begin, std::size_t end) {
    for (;; read_piece()) {
      std::size_t at = at_;
      for (; indices_[at + 3] < end; at += 4) {
        for (std::size_t i = at; i < at + 4; ++i) tile[indices_[i] - begin] += terms_[i];
      }
      for (; indices_[at] < end; ++at) tile[indices_[at] - begin] += terms_[at];
      if ((at_ = at) < count_ || count_ == 0) return;
    }
  }

  double peak;  // of the terms that it has read

 private:
  __attribute__((noinline)) void read_piece() {
    const auto [first, count] = message_->indices.read(piece_++, indices_);
    std::fill_n(indices_ + count, 8, ~I{0});
    at_ = 0, count_ = count;
    if (count == 0) return;
    alignas(64) float values[kRoom];
    const std::size_t odd = first % 8;  // whole bytes decode faster
    const MessageHeader& header = message_->header;
    dequantize(header.value_type, message_->values, header.k, first - odd, odd + count, values);
    std::fill_n(values + odd + count, 8, 0.0f);
    const T scale = scale_;
    for (std::size_t i = 0, block = range_->block_at(indices_[0]); i < count; ++block) {
      const T unit = range_->unit<T>(message_->units, block);
      const std::size_t end = range_->end_of(block);
      // In eights, of which the next block overwrites the surplus.
      for (;; i += 8) {
        for (std::size_t j = 0; j < 8; ++j) terms_[i + j] = scale * (unit * values[odd + i + j]);
        if (indices_[i + 7] >= end) break;
      }
      for (const std::size_t step : {4, 2, 1}) i += step * (indices_[i + step - 1] < end);
    }
    peak = std::max(peak, paropt::peak(terms_, count));
  }

  static constexpr std::size_t kRoom = IndexReader::kRoom;
  const Verified* message_;
  const TopKRange* range_;
  T scale_;
  std::size_t piece_, at_, count_;
  alignas(64) I indices_[kRoom];  // followed by some that lie beyond any range
  alignas(64) T terms_[kRoom];
};

template <class T>
struct Decoder {
  const TopKTarget<T>& target;
  std::vector<Verified> messages;
  T scale;
  bool adds, is_cached;

  // Write the entries [first, end), and return a bound on their magnitudes.
  template <class I>
  double write(std::size_t first, std::size_t end) const {
    thread_local std::vector<Cursor<T, I>> kept;
    kept.resize(std::max(kept.size(), messages.size()));
    Cursor<T, I>* const cursors = kept.data();
    const std::size_t count = messages.size();
    for (std::size_t m = 0; m < count; ++m)
      cursors[m].open(messages[m], target.range, scale, first);
    target.dense.for_each(first, end, [&](T* out, std::size_t at, std::size_t n) {
      for (std::size_t width; n > 0; out += width, at += width, n -= width) {
        width = std::min(n, is_cached ? kCachedTile : kTile);
        if (!adds) is_cached ? std::fill(out, out + width, T{0}) : clear_tile(out, width);
        for (std::size_t m = 0; m < count; ++m) cursors[m].add_to(out, at, at + width);
      }
    });
    double largest = 0;
    for (std::size_t m = 0; m < count; ++m) largest = std::max(largest, cursors[m].peak);
    return count * largest;
  }
};

}  // namespace

template <class T>
double decode_topk(const std::vector<TopKTarget<T>>& targets, T scale, bool adds) {
  using Row = Decoder<T>;
  std::size_t n = 0, bytes = 0;
  for (const TopKTarget<T>& target : targets) {
    n += target.range.n;
    for (const MessageBytes& message : target.messages) bytes += message.size;
  }
  std::vector<Row> rows;
  for (const TopKTarget<T>& target : targets) {
    rows.push_back({target, std::vector<Verified>(target.messages.size()), scale, adds,
                    n * sizeof(T) < kCachedBytes});
  }
  const std::size_t threads = threads_for(n + 8 * bytes);
  const auto messages = [](const Row& row) { return row.messages.size(); };
  parallel_rows(rows, threads, messages, [](Row& row, std::size_t m) {
    row.messages[m] = verified<T>(row.target.messages[m], row.target.range);
  });

  const std::size_t length = (n / (threads == 1 ? 1 : 4 * threads) / kTile + 1) * kTile;
  const auto parts = [=](const Row& row) { return ceil_div(row.target.range.n, length); };
  double bound = 0;
  std::mutex mutex;
  parallel_rows(rows, threads, parts, [&](const Row& row, std::size_t part) {
    const std::size_t first = part * length, end = std::min(row.target.range.n, first + length);
    const double own = row.target.range.n >> 32 ? row.template write<std::uint64_t>(first, end)
                                                : row.template write<std::uint32_t>(first, end);
    const std::lock_guard lock(mutex);
    bound = std::max(bound, own);
  });
  return bound;
}

template double decode_topk(const std::vector<TopKTarget<float>>&, float, bool);
template double decode_topk(const std::vector<TopKTarget<double>>&, double, bool);

}  // namespace paropt
