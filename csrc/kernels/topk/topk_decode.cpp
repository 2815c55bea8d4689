// The decoder of topk_message.hpp. It verifies all messages. Then each thread decodes the few
// entries that it needs for a tile of the sum, which stays in the L1 cache.
#include <cmath>
#include <limits>
#include <mutex>
#include <string>

#include "kernels/index_encoding/index_ranges.hpp"
#include "kernels/quantization/quantize.hpp"
#include "kernels/sparse_allreduce/reduce.hpp"
#include "topk_message.hpp"

namespace paropt {
namespace {

constexpr std::size_t kTile = 512;  // entries
// A shorter sum is probably in the caches, where sparse messages are added fastest to long tiles.
constexpr std::size_t kCachedBytes = 2 * 1024 * 1024;
constexpr std::size_t kCachedTile = 4096;

// The parts of a valid message.
struct Verified {
  const std::uint8_t* units;
  const std::uint8_t* bitmap;  // null for other codecs
  const std::uint8_t* values;
  MessageHeader header;
  IndexReader indices;
  double largest_unit;

  // Whether it is decoded without a list of indices.
  bool is_dense() const { return bitmap != nullptr || header.codec == Codec::full; }
};

// Returns the largest magnitude of a message's units, which is infinite for a NaN.
template <class T>
double largest_unit(const std::uint8_t* message, const TopKRange& range) {
  KeyOf<T> largest = 0;
  for (std::size_t block = 0; block < range.blocks; ++block) {
    largest = std::max(largest, key_of(range.unit<T>(message, block)));
  }
  return from_key<T>(std::min(largest, FloatBits<T>::kInfinity));
}

// Returns the parts of a message for this range, or throws FormatError.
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
  const std::uint8_t* const indices = data + kHeaderBytes;
  return {message.data,
          header.codec == Codec::bitmap ? indices : nullptr,
          message.data + message.size - value_bytes(header.value_type, header.k),
          header,
          IndexReader(indices, header.index_bytes, header.n, header.k, header.codec),
          largest_unit<T>(message.data, range)};
}

// Decodes the entries of a message in their order, a piece at a time.
template <class I>
class Cursor {
 public:
  // Goes to the first entry from a position on.
  void open(const Verified& opened, std::size_t position) {
    message = &opened;
    peak = 0;
    piece_ = opened.indices.piece_at(position);
    if (opened.is_dense() && position == 0) {
      read_values(0, 0);
      return;
    }
    read_piece();
    next = std::lower_bound(indices, indices + count, position) - indices;
  }

  // Decodes the indices and values of the next piece. `count` is 0 only after the last one.
  __attribute__((noinline)) void read_piece() {
    const auto [first, length] = message->indices.read(piece_++, indices);
    std::fill_n(indices + length, 8, ~I{0});
    read_values(first, length);
  }

  // Returns the next values, at most kTile, without their indices. 64 more may be read.
  PAROPT_ALWAYS_INLINE const float* take(std::size_t length) {
    if (next + length > count) {
      const std::size_t wanted = first_ + next;
      const std::size_t first = wanted / 16 * 16;  // whole vectors decode faster
      read_values(first, std::min<std::size_t>(kMaxValues, message->header.k - first));
      next = wanted - first;
    }
    next += length;
    return values + next - length;
  }

  static constexpr std::size_t kMaxValues = 2 * kIndexBlock;
  const Verified* message;
  std::size_t next;                           // in the arrays
  std::size_t count;                          // of their entries
  double peak;                                // of all values that it has decoded
  alignas(64) I indices[IndexReader::kRoom];  // followed by some that lie beyond any range
  alignas(64) float values[kMaxValues + 64];

 private:
  __attribute__((noinline)) void read_values(std::size_t first, std::size_t length) {
    first_ = first;
    next = 0;
    count = length;
    if (length == 0) return;
    const MessageHeader& header = message->header;
    dequantize(header.value_type, message->values, header.k, first, length, values);
    peak = std::max(peak, paropt::peak(values, length));
  }

  std::size_t piece_;
  std::size_t first_;  // the entries of the message before those in the arrays
};

// The messages of one range.
template <class T>
struct Sum {
  const TopKTarget<T>& target;
  std::vector<Verified> messages;
  T scale;
  bool adds;
  std::size_t tile;  // a power of two

  // Whether all messages are decoded by lists.
  bool is_sparse() const {
    const auto is_dense = [](const Verified& message) { return message.is_dense(); };
    return std::none_of(messages.begin(), messages.end(), is_dense);
  }
};

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/mask_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/topk/topk_decode_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

// Writes the entries [first, end) of a sum, and returns a bound on their magnitudes.
template <class I, class T>
double write_part(const Sum<T>& sum, std::size_t first, std::size_t end) {
  thread_local std::vector<Cursor<I>> kept;
  const std::size_t count = sum.messages.size();
  kept.resize(std::max(kept.size(), count));
  Cursor<I>* const cursors = kept.data();
  for (std::size_t m = 0; m < count; ++m) cursors[m].open(sum.messages[m], first);
  // Lists are no faster with AVX-512.
  const auto loop = sum.is_sparse() ? PAROPT_DISPATCH_AVX2(write_tiles<T, I>)
                                    : PAROPT_DISPATCH(write_tiles<T, I>);
  sum.target.dense.for_each(first, end, [&](T* out, std::size_t at, std::size_t n) {
    loop(sum, cursors, out, at, at + n);
  });
  double bound = 0;
  for (std::size_t m = 0; m < count; ++m) {
    const double unscaled = sum.messages[m].largest_unit * cursors[m].peak;
    if (!(unscaled < std::numeric_limits<T>::max())) return HUGE_VAL;
    bound += std::abs(sum.scale) * unscaled;
  }
  return bound;
}

}  // namespace

template <class T>
double decode_topk(const std::vector<TopKTarget<T>>& targets, T scale, bool adds) {
  using Row = Sum<T>;
  std::vector<Row> rows;
  std::size_t n = 0;
  std::size_t bytes = 0;
  for (const TopKTarget<T>& target : targets) {
    rows.push_back({target, std::vector<Verified>(target.messages.size()), scale, adds, kTile});
    n += target.range.n;
    for (const MessageBytes& message : target.messages) bytes += message.size;
  }
  const std::size_t threads = threads_for(n + 8 * bytes);

  const auto messages = [](const Row& row) { return row.messages.size(); };
  parallel_rows(rows, threads, messages, [](Row& row, std::size_t m) {
    row.messages[m] = verified<T>(row.target.messages[m], row.target.range);
  });
  for (Row& row : rows) {
    if (row.is_sparse() && n * sizeof(T) < kCachedBytes) row.tile = kCachedTile;
  }

  const std::size_t length = (n / (threads == 1 ? 1 : 4 * threads) / kTile + 1) * kTile;
  const auto parts = [=](const Row& row) { return ceil_div(row.target.range.n, length); };
  double bound = 0;
  std::mutex mutex;
  parallel_rows(rows, threads, parts, [&](const Row& row, std::size_t part) {
    const std::size_t first = part * length;
    const std::size_t end = std::min(row.target.range.n, first + length);
    const double own = row.target.range.n >> 32 ? write_part<std::uint64_t>(row, first, end)
                                                : write_part<std::uint32_t>(row, first, end);
    const std::lock_guard lock(mutex);
    bound = std::max(bound, own);
  });
  return bound;
}

template double decode_topk(const std::vector<TopKTarget<float>>&, float, bool);
template double decode_topk(const std::vector<TopKTarget<double>>&, double, bool);

}  // namespace paropt
