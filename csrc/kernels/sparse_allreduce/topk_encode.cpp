// The encoder of topk_message.hpp. It selects the winners of all ranges, sends them in batches, and
// joins the batches of each range to its message.
#include <cmath>

#include "base/workspace.hpp"
#include "kernels/index_encoding/index_ranges.hpp"
#include "kernels/quantization/quantize.hpp"
#include "topk_message.hpp"

namespace paropt {
namespace {

constexpr std::size_t kChunk = 32768;            // entries that a thread sweeps at a time
constexpr std::size_t kStrip = kScaleBlock;      // entries that are added, and then marked
constexpr std::size_t kBatch = 4 * kIndexBlock;  // winners that a thread sends at a time
constexpr std::size_t kAhead = 64;               // winners whose entries are prefetched

struct Chunk {
  std::size_t winners, listed;  // entries above the band, and within it
  std::size_t offset, before;   // of those in the list of the range; winners in earlier chunks
  std::size_t nonfinite;
  std::uint64_t peak;  // the largest finite key, without scales
};

template <class T>
struct Band {
  KeyOf<T> least, most;
};

// A thread's work on one chunk.
template <class T>
struct Sweep {
  const TopKSource<T> source;
  const Scaling scaling;
  const Band<T> band;
  std::uint64_t* bitmap;
  std::uint16_t* places;
  KeyOf<T>* keys;
  Chunk chunk;
};

struct Batch {
  std::size_t first, count;   // of its winners
  std::size_t start;          // the position after the winner before them
  std::size_t offset, bytes;  // of their Rice codes
};

std::size_t count_of(std::size_t n, double density) {
  return std::min(n, static_cast<std::size_t>(std::ceil(density * static_cast<double>(n))));
}

template <class T>
PAROPT_ALWAYS_INLINE T finite_or_zero(T x) {
  return key_of(x) < FloatBits<T>::kInfinity ? x : 0;
}

template <class T>
__attribute__((noinline)) KeyOf<T> finite_peak(const T* x, std::size_t n, std::size_t& nonfinite) {
  KeyOf<T> peak = 0;
  for (std::size_t i = 0; i < n; ++i) {
    nonfinite += key_of(x[i]) >= FloatBits<T>::kInfinity;
    peak = std::max(peak, key_of(finite_or_zero(x[i])));
  }
  return peak;
}

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/ones_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/count_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/sparse_allreduce/topk_encode_loops.hpp"
#include "base/foreach_isa.hpp"
#include "topk_selection.hpp"

namespace paropt {
namespace {

// The message of one range.
template <class T>
class Encoder {
 public:
  Selection<T> selection;

  void carve(TopKSource<T>& source, const TopKRule& rule, Arena& arena) {
    source_ = &source, rule_ = rule, n_ = source.range.n;
    const std::size_t most = count_of(n_, rule.density);
    batches_ = arena.take<Batch>(ceil_div(most, kBatch));
    codes_ = arena.take<std::uint8_t>(value_bytes(rule.type, most));
    rice_ = arena.take<std::uint8_t>(max_encoded_bytes(n_, most, Codec::rice));
    selection.carve(source, rule, arena);
  }

  // After the selection.
  void write_units() {
    const TopKRange& range = source_->range;
    std::uint8_t* const out = source_->message;
    if (range.borders) {
      std::fill(out + 8 + 2 * range.blocks, out + range.unit_bytes<T>(), 0);
      store(out, range.scales_checksum(out));
    } else if (sizeof(T) == 8) {  // the power of two that brings the values into float32
      int exponent = 0;
      std::frexp(selection.peak, &exponent);
      store(out, std::ldexp(1.0, std::clamp(exponent, -1000, 1000)));
    }
  }

  std::size_t batches() const { return ceil_div(selection.count, kBatch); }
  void send(std::size_t b) { is_wide() ? send<std::uint64_t>(b) : send<std::uint32_t>(b); }

  void join() {
    const std::size_t k = selection.count, units = source_->range.template unit_bytes<T>();
    T* const residual = source_->residual;
    if (selection.nonfinite > k) {
      std::transform(residual, residual + n_, residual, [](T x) { return finite_or_zero(x); });
    }
    std::uint8_t *const message = source_->message + units, *const out = message + kHeaderBytes;
    const Codec codec = shortest_codec(n_, k, rice_bytes_);
    const auto bytes = codec == Codec::rice ? rice_bytes_.load() : max_encoded_bytes(n_, k, codec);
    if (codec == Codec::rice) join_rice(out);
    if (codec == Codec::bitmap) parallel_copy(out, selection.bitmap, bytes);
    for (std::size_t i = 0; codec == Codec::raw && i < k; ++i) {  // they are very few
      const std::uint64_t index = selection.end_of(i + 1) - 1;
      std::memcpy(out + i * (bytes / k), &index, bytes / k);
    }
    source_->bytes = units + complete_message(bytes, codes_, k, n_, codec, rule_.type, message);
  }

 private:
  bool is_wide() const { return n_ > std::uint64_t{1} << 32; }

  template <class I>
  void send(std::size_t b) {
    const std::size_t k = selection.count, first = b * kBatch, count = std::min(kBatch, k - first);
    Batch batch{first, count, selection.end_of(first), 0, 0};
    const Scratch<I> indices(kBatch + 64 + kAhead);
    PAROPT_DISPATCH(
        list_winners(selection.bitmap, source_->residual, batch.start, count, indices.data()));
    std::fill_n(indices + count, kAhead, indices[count - 1]);
    const T push = static_cast<T>(rule_.push) * selection.threshold;
    PAROPT_DISPATCH(send_winners(*source_, rule_, push, batch, indices.data(), k, codes_));
    // Rice codes hold gaps, so those of a batch are the same alone as in the message.
    const Scratch<std::uint8_t> own(max_encoded_bytes(n_, count, Codec::rice));
    batch.bytes = encode_indices(indices.data(), count, n_, Codec::rice, own);
    batch.offset = rice_bytes_.fetch_add(batch.bytes);
    std::memcpy(rice_ + batch.offset, own, batch.bytes);
    batches_[b] = batch;
  }

  void join_rice(std::uint8_t* directory) const {
    std::uint8_t* streams = directory + ceil_div(selection.count, kIndexBlock) * kEntry;
    for (const Batch* batch = batches_; batch < batches_ + batches(); ++batch) {
      const std::size_t head = ceil_div(batch->count, kIndexBlock) * kEntry;
      directory = std::copy_n(rice_ + batch->offset, head, directory);
      streams = std::copy_n(rice_ + batch->offset + head, batch->bytes - head, streams);
    }
  }

  TopKSource<T>* source_;
  TopKRule rule_;
  std::size_t n_;
  Batch* batches_;
  std::uint8_t *codes_, *rice_;
  alignas(64) std::atomic<std::size_t> rice_bytes_{0};
};

}  // namespace

// No codec is chosen that takes more than a bitmap.
std::size_t max_topk_bytes(const TopKRange& range, const TopKRule& rule) {
  return range.unit_bytes<double>() +
         max_message_bytes(range.n, count_of(range.n, rule.density), Codec::bitmap, rule.type);
}

template <class T>
std::size_t encode_topk(std::vector<TopKSource<T>>& sources, const TopKRule& rule) {
  using Row = Encoder<T>;
  std::vector<Row> rows(sources.size());
  const auto carve = [&](Arena arena) {
    for (std::size_t r = 0; r < rows.size(); ++r) rows[r].carve(sources[r], rule, arena);
    return arena.used();
  };
  thread_local Workspace workspace;
  carve(Arena(workspace.room(carve(Arena(nullptr)))));

  std::size_t n = 0, nonfinite = 0;
  for (const TopKSource<T>& source : sources) n += source.range.n;
  const std::size_t threads = threads_for(n + kScatterWork * count_of(n, rule.density));
  const auto for_rows = [&](void (*stage)(Row&)) {
    parallel_tasks(rows.size(), threads, [&](std::size_t r) { stage(rows[r]); });
  };
  const auto chunks = [](const Row& row) { return row.selection.chunks_left(); };
  const auto batches = [](const Row& row) { return row.batches(); };
  for_rows([](Row& row) { row.selection.begin(); });
  while (std::any_of(rows.begin(), rows.end(), chunks)) {
    parallel_rows(rows, threads, chunks, [](Row& row, std::size_t c) { row.selection.sweep(c); });
    for_rows([](Row& row) { row.selection.judge(); });
  }
  for (Row& row : rows) row.write_units(), nonfinite += row.selection.nonfinite;
  // From the end, which the sweep has left in the caches.
  parallel_rows(rows, threads, batches,
                [](Row& row, std::size_t b) { row.send(row.batches() - 1 - b); });
  for_rows([](Row& row) { row.join(); });
  return nonfinite;
}

template std::size_t encode_topk(std::vector<TopKSource<float>>&, const TopKRule&);
template std::size_t encode_topk(std::vector<TopKSource<double>>&, const TopKRule&);

}  // namespace paropt
