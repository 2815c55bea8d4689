// The encoder of topk_message.hpp. It selects the entries of all ranges, quantizes them in batches,
// and joins the batches of each range to its message.
#include "kernels/index_encoding/index_ranges.hpp"
#include "kernels/quantization/quantize.hpp"
#include "topk_selection.hpp"

namespace paropt {
namespace {

constexpr std::size_t kBatch = 4 * kIndexBlock;  // selected entries that a thread sends at a time
constexpr std::size_t kAhead = 64;               // listed entries that are prefetched

// Consecutive selected entries.
struct Batch {
  std::size_t first;  // how many come before them in the message
  std::size_t count;
  std::size_t start;  // the position after the entry before them
  std::size_t end;    // the position after the last one
  std::size_t rice_offset;
  std::size_t rice_bytes;
};

// What all batches of a message share.
template <class T>
struct Sender {
  const TopKSource<T>& source;
  const std::uint64_t* bitmap;
  std::size_t k;  // the number of its ones
  T factor;       // on the selected entries
  T overshoot;    // added to their scaled magnitudes
  ValueType type;
  std::uint8_t* codes;
};

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "kernels/topk/topk_encode_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

// The message of one range. After the selection, call prepare(), then send() for each of batches()
// on any threads, and then join().
template <class T>
class Encoder {
 public:
  Selection<T> selection;

  // Takes its arrays, and those of the selection.
  void allocate(TopKSource<T>& source, const TopKRule& rule, Arena& arena) {
    source_ = &source;
    rule_ = rule;
    n_ = source.range.n;
    header_ = source.message + source.range.template unit_bytes<T>();
    const std::size_t most = count_of(n_, rule.density);
    batches_ = arena.take<Batch>(ceil_div(most, kBatch));
    codes_ = arena.take<std::uint8_t>(value_bytes(rule.type, most));
    rice_ = arena.take<std::uint8_t>(max_encoded_bytes(n_, most, Codec::rice));
    selection.allocate(source, rule, arena);
  }

  // Completes the units. If the sizes decide the codec, the values go straight into the message.
  void prepare() {
    write_units();
    const std::size_t k = selection.count;
    if (source_->range.borders && prefers_bitmap(n_, k, rule_.type)) codec_ = Codec::bitmap;
    if (k > 0 && k == n_) codec_ = Codec::full;
    if (codec_ == Codec::rice) return;
    codes_ = header_ + kHeaderBytes + ceil_div(max_encoded_bytes(n_, k, codec_), 8) * 8;
  }

  std::size_t batches() const { return ceil_div(selection.count, kBatch); }

  // Encodes the values and the indices of a batch, and updates their residual.
  void send(std::size_t b) {
    if (n_ > std::uint64_t{1} << 32) return send_with<std::uint64_t>(b);
    send_with<std::uint32_t>(b);
  }

  // Completes the message and the source's summary of it.
  void join() {
    const std::size_t k = selection.count;
    T* const residual = source_->residual;
    if (selection.nonfinite > k) {
      std::transform(residual, residual + n_, residual, [](T x) { return finite_or_zero(x); });
    }
    if (codec_ == Codec::rice) codec_ = shortest_codec(n_, k, rice_bytes_);
    const std::size_t index_bytes = write_indices(header_ + kHeaderBytes);
    source_->bytes = source_->range.template unit_bytes<T>() +
                     complete_message(index_bytes, codes_, k, n_, codec_, rule_.type, header_);
    source_->selected = k;
    source_->dots = selection.dots;
  }

 private:
  void write_units() const {
    const TopKRange& range = source_->range;
    std::uint8_t* const out = source_->message;
    if (range.borders) {
      std::fill(out + 8 + 2 * range.blocks, header_, 0);
      store(out, range.scales_checksum(out));
    } else if (sizeof(T) == 8) {  // the power of two that brings the values into float32
      int exponent = 0;
      std::frexp(selection.peak, &exponent);
      store(out, std::ldexp(1.0, std::clamp(exponent, -1000, 1000)));
    }
  }

  template <class I>
  void send_with(std::size_t b) {
    Batch batch{};
    batch.first = b * kBatch;
    batch.count = std::min(kBatch, selection.count - batch.first);
    batch.start = selection.end_of(batch.first);
    batch.end = selection.end_of(batch.first + batch.count);
    const auto factor = static_cast<T>(rule_.overshoot);
    const T overshoot = static_cast<T>(rule_.push) * selection.threshold;
    const Sender<T> sender{*source_,  selection.bitmap, selection.count, factor,
                           overshoot, rule_.type,       codes_};
    const Scratch<I> indices(kBatch + 64 + kAhead);
    const auto loop = rule_.density < kMinWideDensity ? PAROPT_DISPATCH_AVX2(send_batch<T, I>)
                                                      : PAROPT_DISPATCH(send_batch<T, I>);
    loop(sender, batch, codec_ == Codec::rice, indices.data());
    if (codec_ != Codec::rice) return;
    // Rice codes hold gaps, so those of a batch are the same alone as in the message.
    const Scratch<std::uint8_t> own(max_encoded_bytes(n_, batch.count, Codec::rice));
    batch.rice_bytes = encode_indices(indices.data(), batch.count, n_, Codec::rice, own);
    batch.rice_offset = rice_bytes_.fetch_add(batch.rice_bytes);
    std::memcpy(rice_ + batch.rice_offset, own, batch.rice_bytes);
    batches_[b] = batch;
  }

  // Writes the indices in the chosen codec, and returns their bytes.
  std::size_t write_indices(std::uint8_t* out) const {
    if (codec_ == Codec::rice) return join_rice(out);
    const std::size_t k = selection.count;
    const std::size_t bytes = max_encoded_bytes(n_, k, codec_);
    if (codec_ == Codec::bitmap) parallel_copy(out, selection.bitmap, bytes);
    if (codec_ != Codec::raw) return bytes;
    for (std::size_t i = 0; i < k; ++i) {  // they are very few
      const std::uint64_t index = selection.end_of(i + 1) - 1;
      std::memcpy(out + i * (bytes / k), &index, bytes / k);
    }
    return bytes;
  }

  // Writes the directories of all batches and then their streams, and returns the bytes of both.
  std::size_t join_rice(std::uint8_t* directory) const {
    std::uint8_t* streams = directory + ceil_div(selection.count, kIndexBlock) * kEntry;
    for (const Batch* batch = batches_; batch < batches_ + batches(); ++batch) {
      const std::uint8_t* const own = rice_ + batch->rice_offset;
      const std::size_t head = ceil_div(batch->count, kIndexBlock) * kEntry;
      directory = std::copy_n(own, head, directory);
      streams = std::copy_n(own + head, batch->rice_bytes - head, streams);
    }
    return rice_bytes_;
  }

  TopKSource<T>* source_;
  TopKRule rule_;
  std::size_t n_;
  Codec codec_ = Codec::rice;  // which yields to a shorter one once its size is known
  Batch* batches_;
  std::uint8_t* header_;
  std::uint8_t* codes_;
  std::uint8_t* rice_;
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
  const auto allocate = [&](Arena arena) {
    for (std::size_t r = 0; r < rows.size(); ++r) rows[r].allocate(sources[r], rule, arena);
    return arena.used();
  };
  thread_local Workspace workspace;
  const std::size_t room = allocate(Arena(nullptr));
  allocate(Arena(workspace.room(room)));

  std::size_t n = 0;
  for (const TopKSource<T>& source : sources) n += source.range.n;
  const std::size_t threads = threads_for(n + kScatterWork * count_of(n, rule.density));
  const auto for_rows = [&](void (*stage)(Row&)) {
    parallel_tasks(rows.size(), threads, [&](std::size_t r) { stage(rows[r]); });
  };

  // The first pass selects.
  const auto chunks = [](const Row& row) { return row.selection.chunks_left(); };
  for_rows([](Row& row) { row.selection.begin(); });
  while (std::any_of(rows.begin(), rows.end(), chunks)) {
    parallel_rows(rows, threads, chunks, [](Row& row, std::size_t c) { row.selection.sweep(c); });
    for_rows([](Row& row) { row.selection.find_threshold(); });
  }

  // The second pass quantizes.
  std::size_t nonfinite = 0;
  for (Row& row : rows) {
    row.prepare();
    nonfinite += row.selection.nonfinite;
  }
  const auto batches = [](const Row& row) { return row.batches(); };
  // The sweep has left the end in the caches. But short batches gain more from a prefetch that
  // continues into the next one.
  const bool backward = rule.density < 0.2;
  parallel_rows(rows, threads, batches,
                [=](Row& row, std::size_t b) { row.send(backward ? row.batches() - 1 - b : b); });
  for_rows([](Row& row) { row.join(); });
  return nonfinite;
}

template std::size_t encode_topk(std::vector<TopKSource<float>>&, const TopKRule&);
template std::size_t encode_topk(std::vector<TopKSource<double>>&, const TopKRule&);

}  // namespace paropt
