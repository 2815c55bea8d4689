// The encoder of topk_ranges.cuh. The host learns the sizes of the messages only at the end.
//
// The selection lists only indices. The values stay in the residual, from which thread blocks
// quantize them chunk by chunk. So even a dense warm-up needs only about one more gradient.

#include "cuda/codec_kernels.cuh"
#include "cuda/crc_kernels.cuh"
#include "cuda/quantize_kernels.cuh"
#include "cuda/topk_kernels.cuh"
#include "cuda/topk_layout.cuh"

#ifndef __CUDACC_RTC__
#include "cuda/topk_plan.cuh"
#endif

namespace paropt::cuda::ranges {

namespace selection = topk_kernels;

constexpr unsigned kChunk = 16 * kGroup;

template <class T, class I>
struct RangeSearch : selection::Search<T> {
  Scales scales;

  static constexpr bool kDropsZeros = true, kScales = true;
  __device__ T scaled(T x, std::size_t position) const {
    return scales.exist() ? x * (1 / scales.at<T>(position)) : x;
  }
  // That of the tile with this position; 0 unless all its entries have one scale.
  __device__ T factor(std::size_t position) const {
    static_assert(kScaleBlock % selection::kTile<T> == 0);
    if (!scales.exist()) return 1;
    return scales.is_uniform(position) ? 1 / scales.at<T>(position) : 0;
  }
  __device__ void take(Count to, std::size_t position, T) const {
    static_cast<I*>(this->selected)[to] = static_cast<I>(position);
  }
};

// The argument of all kernels.
template <class T, class I>
struct Job {
  Rule rule;
  PerRow<Encoded> encoded;
  PerRow<Source> sources;
  PerRow<double> squares, products;  // the partial sums of `sum_in_lanes`
  PerRow<DotProducts> dots;          // of the scaled blocks
  selection::Room<T> room;
  PerRow<I> indices;
  // Those of the index codec.
  PerRow<codec_kernels::State> codec;
  PerRow<std::uint16_t> entries;
  PerRow<Count> starts;
  PerRow<Count> largest;  // the complement of the largest finite key that was selected

  __device__ const Source& source() const { return *sources.mine(); }
  __device__ T* residual() const { return static_cast<T*>(source().residual); }
  __device__ Scales scales() const { return {source().blocks, source().message}; }
  __device__ bool is_plain() const { return rule.values <= ValueType::float64; }
  __device__ bool has_one_unit() const {
    return sizeof(T) == 8 && !scales().exist() && !is_plain();
  }
  __device__ selection::Bracket cut() const { return room.state.mine()->cut; }
  __device__ std::size_t selected() const {
    return source().k - (cut().first == 0 ? cut().rank : 0);
  }
  __device__ codec_kernels::Work work() const {
    return {codec.mine(), entries.mine(), starts.mine(), nullptr};
  }

  __device__ RangeSearch<T, I> mine() const {
    const Source& own = source();
    const bool is_added = scales().exist();  // by scale_kernel
    const auto* gradient = static_cast<const T*>(is_added ? own.residual : own.gradient);
    auto search = room.search(blockIdx.y, gradient, is_added ? nullptr : residual(), own.n, own.k);
    search.selected = indices.mine();
    return {search, scales()};
  }
};

// ---- scales ------------------------------------------------------------------------------------

constexpr unsigned kLanesOfBlock = 8, kTerms = 2048;

__device__ inline double* shared_terms() {
  __shared__ double terms[kTerms];
  return terms;
}

// Write the kRangeLanes partial sums of term(0) to term(count - 1), by a row of the grid. One
// thread adds each of them in order, while its whole block fetches the terms.
template <class Term>
__device__ void sum_in_lanes(std::size_t count, Term term, double* sums) {
  double* const terms = shared_terms();
  for (unsigned lane = blockIdx.x * kLanesOfBlock; lane < kRangeLanes;
       lane += gridDim.x * kLanesOfBlock) {
    double sum = 0;
    for (std::size_t first = lane; first < count; first += kTerms / kLanesOfBlock * kRangeLanes) {
      const std::size_t left = ceil_div(count - first, kRangeLanes) * kLanesOfBlock;
      const unsigned size = left < kTerms ? static_cast<unsigned>(left) : kTerms;
      const auto place = [=](unsigned at) {
        return first + at / kLanesOfBlock * kRangeLanes + at % kLanesOfBlock;
      };
      in_batches<8>(
          threadIdx.x, kThreads, size,
          [=](unsigned at) { return term(place(at) < count ? place(at) : first); },
          [&](unsigned at, double x) { terms[at] = place(at) < count ? x : 0; });
      __syncthreads();
      if (threadIdx.x < kLanesOfBlock) {
#pragma unroll 8
        for (unsigned at = threadIdx.x; at < size; at += kLanesOfBlock) sum += terms[at];
      }
      __syncthreads();
    }
    if (threadIdx.x < kLanesOfBlock) sums[lane + threadIdx.x] = sum;
  }
}

// Add these partial sums by halves, in a warp.
__device__ inline double fold_lanes(const double* sums) {
  constexpr unsigned kEach = kRangeLanes / kWarp;
  double own[kEach];
#pragma unroll
  for (unsigned i = 0; i < kEach; ++i) own[i] = sums[i * kWarp + lane_number()];
#pragma unroll
  for (unsigned i = 0; i < kEach / 2; ++i) own[i] += own[i + kEach / 2];
  static_assert(kEach == 8);
  return warp_sum((own[0] + own[2]) + (own[1] + own[3]));
}

// The partial sums of a range's squares before the step.
template <class T, class I>
__global__ void __launch_bounds__(kThreads) mean_square_kernel(Job<T, I> job) {
  const Source source = job.source();
  const std::size_t* borders = source.blocks.borders;
  const auto of_block = [=](std::size_t b) {
    return source.mean_squares[b] * static_cast<double>(borders[b + 1] - borders[b]);
  };
  sum_in_lanes(source.blocks.count, of_block, job.squares.mine());
}

// Returns the dot products of the block [first, end) in double precision. Runs in one warp.
template <class T>
__device__ DotProducts wide_dot_products(const T* sums, const T* gradient, std::size_t first,
                                         std::size_t end) {
  double squares = 0;
  double products = 0;
  for (std::size_t i = first + lane_number(); i < end; i += kWarp) {
    const double term = gradient[i];
    squares += term * term;
    products += term * sums[i];
  }
  return {warp_sum(squares), warp_sum(products)};
}

// Add the gradient to the residual, and write the scales. A warp takes a block at a time.
template <class T, class I>
__global__ void __launch_bounds__(kThreads, sizeof(T) == 4 ? 3 : 2) scale_kernel(Job<T, I> job) {
  static_assert(kBlockLanes == kWarp);
  const Source source = job.source();
  const Scales scales = job.scales();
  const double mean_square = fold_lanes(job.squares.mine()) / static_cast<double>(source.n);
  const Scaling scaling = {job.rule.weight, job.rule.density, mean_square, sqrt(mean_square)};
  T* residual = job.residual();
  const T* gradient = static_cast<const T*>(source.gradient);
  Count checksum = 0;
  for (std::size_t b = grid_thread() / kWarp; b < source.blocks.count;
       b += grid_threads() / kWarp) {
    const std::size_t first = source.blocks.borders[b], end = source.blocks.borders[b + 1];
    T squares = 0;
    T products = 0;
    KeyOf<T> peak = 0;
    bool has_gradient = false;
    constexpr unsigned kEach = kScaleBlock / kWarp;
    const auto size = static_cast<unsigned>(end - first);
    T terms[kEach] = {}, before[kEach] = {};
#pragma unroll
    for (unsigned j = 0, i = lane_number(); j < kEach; ++j, i += kWarp) {
      if (i < size) terms[j] = gradient[first + i], before[j] = residual[first + i];
    }
#pragma unroll
    for (unsigned j = 0, i = lane_number(); j < kEach; ++j, i += kWarp) {
      if (i >= size) break;
      const T term = terms[j], sum = before[j] + term;
      const KeyOf<T> key = key_of(finite_or_zero(sum));
      residual[first + i] = sum;
      squares += term * term;
      products += term * sum;
      peak = key > peak ? key : peak;
      has_gradient |= term != 0;
    }
    DotProducts dots = {warp_sum(squares), warp_sum(products)};
    if (dots.need_doubles<T>() && __ballot_sync(kAllLanes, has_gradient) != 0) {
      dots = wide_dot_products(residual, gradient, first, end);
    }
    peak = warp_max(peak);
    if (lane_number() > 0) continue;
    const double present = dots.squares / static_cast<double>(end - first);
    const double now = scaling.update(source.mean_squares[b], present);
    const std::uint16_t code = scaling.code(now, from_key<T>(peak));
    scales.codes()[b] = code;
    checksum += (b + 1) * code;
    dots = dots.scaled(scale_of<T>(code));
    job.dots.mine()[b] = dots;
    if (source.block_dots) source.block_dots[b] = dots;
  }
  if (checksum != 0) atomicAdd(scales.checksum(), checksum);
}

// ---- the message -------------------------------------------------------------------------------

template <class T, class I>
__global__ void __launch_bounds__(kThreads, 4) measure_kernel(Job<T, I> job) {
  const std::size_t k = job.selected();
  const I* indices = job.indices.mine();
  codec_kernels::plan_blocks<true>(indices, k, job.source().n, job.work());
  if (job.scales().exist()) {
    const DotProducts* blocks = job.dots.mine();
    const std::size_t count = job.source().blocks.count;
    sum_in_lanes(count, [=](std::size_t b) { return blocks[b].squares; }, job.squares.mine());
    sum_in_lanes(count, [=](std::size_t b) { return blocks[b].products; }, job.products.mine());
  }
  if (!job.has_one_unit()) return;
  Count largest = 0;
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    const Count key = key_of(finite_or_zero(job.residual()[indices[i]]));
    largest = key > largest ? key : largest;
  }
  largest = warp_max(largest);
  if (lane_number() == 0) atomicMin(job.largest.mine(), ~largest);
}

// The power of two above the double with this key, from 2^-1000 to 2^1000; 1 for 0.
__device__ inline double unit_for(Count key) {
  const Count exponent = key == 0 ? 1023 : (key >> 52) + 1;
  return from_key<double>((exponent < 23 ? 23 : exponent > 2023 ? 2023 : exponent) << 52);
}

// Choose the codec, and write the header and the answer. Runs in one thread block.
template <class T, class I>
__global__ void __launch_bounds__(kThreads) header_kernel(Job<T, I> job) {
  const std::size_t n = job.source().n, k = job.selected();
  codec_kernels::place_blocks(k, job.work());
  DotProducts dots = {0, 0};
  if (job.scales().exist())
    dots = {fold_lanes(job.squares.mine()), fold_lanes(job.products.mine())};
  if (threadIdx.x > 0) return;
  const std::size_t bitmap = ceil_div(n, 8), raw = k * (codec_kernels::narrow(n) ? 4 : 8);
  Codec codec = Codec::rice;
  std::size_t bytes = job.codec.mine()->bytes;
  if (bitmap < bytes) codec = Codec::bitmap, bytes = bitmap;
  if (raw < bytes) codec = Codec::raw, bytes = raw;
  if (job.scales().exist() && prefers_bitmap(n, k, job.rule.values)) {
    codec = Codec::bitmap;
    bytes = bitmap;
  }
  if (k > 0 && k == n) codec = Codec::full, bytes = 0;
  *job.encoded.mine() = {k, bytes, static_cast<Count>(codec), job.room.state.mine()->nonfinite,
                         dots};
  constexpr Count kStart = 'P' | 'R' << 8 | 'P' << 16 | 'T' << 24 | Count{kMessageVersion} << 32;
  auto* header = reinterpret_cast<Count*>(job.source().message);
  header[0] = kStart | static_cast<Count>(codec) << 40 | static_cast<Count>(job.rule.values) << 48;
  header[1] = n, header[2] = k, header[3] = bytes;
  if (job.has_one_unit()) *job.scales().only_unit() = unit_for(~*job.largest.mine());
}

template <class T, class I>
__global__ void __launch_bounds__(kThreads) indices_kernel(Job<T, I> job) {
  const std::size_t n = job.source().n, k = job.encoded.mine()->k;
  const auto codec = static_cast<Codec>(job.encoded.mine()->codec);
  const I* indices = job.indices.mine();
  std::uint8_t* out = job.source().message + kHeaderBytes;
  if (codec == Codec::rice) return codec_kernels::encode_blocks<true>(indices, k, job.work(), out);
  if (codec == Codec::full) return;
  auto* words = reinterpret_cast<std::uint32_t*>(out);
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    if (codec == Codec::bitmap) {
      atomicOr(&words[indices[i] / 32], 1u << indices[i] % 32);
    } else if (codec_kernels::narrow(n)) {
      words[i] = static_cast<std::uint32_t>(indices[i]);
    } else {
      reinterpret_cast<std::uint64_t*>(out)[i] = indices[i];
    }
  }
}

template <class T, class I>
__device__ void move_values(T* residual, const I* indices, std::size_t k, T* out) {
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    out[i] = residual[indices[i]];
    residual[indices[i]] = 0;
  }
}

// Call visit(i, index, entry, unit) for the residual at some indices. Each of these loads waits for
// the one before, so a thread fetches them for several entries at once.
template <class T, class I, class Visit>
__device__ __forceinline__ void for_selected(T* residual, const I* indices, unsigned count,
                                             const Scales& scales, Visit visit) {
  constexpr unsigned kAtOnce = 8;
#pragma unroll 1
  for (unsigned first = threadIdx.x; first < count; first += kAtOnce * kThreads) {
    I at[kAtOnce];
    T x[kAtOnce], units[kAtOnce];
#pragma unroll
    for (unsigned j = 0, i = first; j < kAtOnce; ++j, i += kThreads)
      at[j] = indices[i < count ? i : first];
#pragma unroll
    for (unsigned j = 0; j < kAtOnce; ++j) x[j] = residual[at[j]];
    scales.units(at, units);
#pragma unroll
    for (unsigned j = 0, i = first; j < kAtOnce; ++j, i += kThreads) {
      if (i < count) visit(i, at[j], x[j], units[j]);
    }
  }
}

// Quantize the selected entries with their overshoot, and subtract what they decode to.
template <class T, class I>
__global__ void __launch_bounds__(kThreads, 2) values_kernel(Job<T, I> job) {
  __shared__ float sent[kChunk], lost[kChunk];
  const ValueType type = job.rule.values;
  const Scales scales = job.scales();
  const std::size_t k = job.encoded.mine()->k;
  const T threshold = finite_or_zero(from_key<T>(static_cast<KeyOf<T>>(job.cut().first)));
  const T push = static_cast<T>(job.rule.push) * threshold;
  const T overshoot = scales.exist() ? 1 : static_cast<T>(job.rule.overshoot);
  std::uint8_t* out = job.source().message + values_at(job.encoded.mine()->index_bytes);
  T* residual = job.residual();
  if (job.is_plain())
    return move_values(residual, job.indices.mine(), k, reinterpret_cast<T*>(out));
  for (std::size_t chunk = blockIdx.x; chunk * kChunk < k; chunk += gridDim.x) {
    const std::size_t first = chunk * kChunk, group = first / kGroup;
    const std::size_t count = k - first < kChunk ? k - first : kChunk;
    const I* indices = job.indices.mine() + first;
    for_selected(residual, indices, count, scales, [&](unsigned i, I, T entry, T unit) {
      const T x = entry * (overshoot / unit);
      sent[i] = static_cast<float>(x + (x < 0 ? -push : push));
      lost[i] = 0;
    });
    __syncthreads();
    const std::uint64_t seed = job.source().seed + group * 0x9e3779b97f4a7c15;  // see group_random
    std::uint8_t* codes = out + codes_at(type, k) + first * code_bits(type) / 8;
    quantize_kernels::quantize_as(
        type, {sent, lost, count, seed, reinterpret_cast<float*>(out) + group, codes, false,
               threadIdx.x, kThreads});
    __syncthreads();
    for_selected(residual, indices, count, scales, [&](unsigned i, I index, T entry, T unit) {
      residual[index] = finite_or_zero((entry - unit * sent[i]) + unit * lost[i]);
    });
  }
}

// Write the checksum, and clear what is not finite and has not been selected.
template <class T, class I>
__global__ void __launch_bounds__(kThreads) seal_kernel(Job<T, I> job, crc_kernels::Powers powers) {
  const Encoded encoded = *job.encoded.mine();
  std::uint8_t* message = job.source().message;
  const std::size_t size = message_bytes(encoded.index_bytes, job.rule.values, encoded.k);
  crc_kernels::add_crc(message, size, powers, kChecksumAt,
                       reinterpret_cast<std::uint32_t*>(message + kChecksumAt));
  if (encoded.nonfinite <= encoded.k || job.is_plain()) return;
  T* residual = job.residual();
  for (std::size_t i = grid_thread(); i < job.source().n; i += grid_threads()) {
    residual[i] = finite_or_zero(residual[i]);
  }
}

// ---- the launcher ------------------------------------------------------------------------------

#ifndef __CUDACC_RTC__
namespace {

struct Extent {
  std::size_t rows, n, k, scales;  // the last three are the largest of any range
};

template <class T, class I>
Job<T, I> carve(Arena& arena, Extent extent, Rule rule) {
  const auto [rows, n, k, scales] = extent;
  const std::size_t blocks = ceil_div(k, kIndexBlock);
  Job<T, I> job = {};
  job.rule = rule;
  job.encoded = arena.take<Encoded>(rows, 1);
  job.codec = arena.take<codec_kernels::State>(rows, 1);  // these two begin as ones
  job.largest = arena.take<Count>(rows, 1);
  job.sources = arena.take<Source>(rows, 1);
  job.squares = arena.take<double>(rows, kRangeLanes);
  job.products = arena.take<double>(rows, kRangeLanes);
  job.dots = arena.take<DotProducts>(rows, scales);
  job.room = selection::room_in<T>(arena, selection::plan_for<T>(n, k, rows), n, rows);
  job.indices = arena.take<I>(rows, k);
  job.entries = arena.take<std::uint16_t>(rows, blocks);
  job.starts = arena.take<Count>(rows, blocks);
  return job;
}

template <class T, class I>
std::size_t encode_with(const std::vector<Source>& table, Extent extent, Rule rule, void* workspace,
                        cudaStream_t stream) {
  using Table = Job<T, I>;
  Arena arena(workspace);
  const Table job = carve<T, I>(arena, extent, rule);
  if (workspace == nullptr) return arena.used();
  fill_between(job.codec.data, job.sources.data, 0xff, stream);
  upload(table, job.sources.data, stream);
  const auto [rows, n, k, scales] = extent;
  const dim3 one = grid_for(1, rows), blocks = grid_for(job.entries.each, rows);
  const bool has_scales = table[0].blocks.borders != nullptr;
  if (has_scales) {
    const std::size_t summing = std::min(ceil_div(scales, kThreads), kRangeLanes / kLanesOfBlock);
    launch(mean_square_kernel<T, I>, grid_for(summing, rows), stream, job);
    launch(scale_kernel<T, I>, grid_for(ceil_div(scales, kWarps), rows), stream, job);
  }
  const selection::Stages<T, Table> stages = {job, job.room, rows, stream};
  stages.collect(!has_scales);
  stages.finish(1, selection::kRounds<T> + 1, nullptr);  // enough for any vector
  launch(measure_kernel<T, I>, blocks, stream, job);
  launch(header_kernel<T, I>, one, stream, job);
  launch(indices_kernel<T, I>, blocks, stream, job);
  launch(values_kernel<T, I>, grid_for(ceil_div(k, kChunk), rows), stream, job);
  constexpr crc_kernels::Powers powers = crc_kernels::make_powers();
  launch(seal_kernel<T, I>, blocks, stream, job, powers);
  return arena.used();
}

}  // namespace

template <class T>
std::size_t encode(const std::vector<Source>& table, Rule rule, void* workspace,
                   cudaStream_t stream) {
  Extent extent = {table.size(), 0, 0, 0};
  for (const Source& one : table) {
    extent.n = std::max(extent.n, one.n);
    extent.k = std::max(extent.k, one.k);
    extent.scales = std::max(extent.scales, one.blocks.count);
  }
  const auto run = codec_kernels::narrow(extent.n) ? encode_with<T, std::uint32_t>
                                                   : encode_with<T, std::uint64_t>;
  return run(table, extent, rule, workspace, stream);
}

template std::size_t encode<float>(const std::vector<Source>&, Rule, void*, cudaStream_t);
template std::size_t encode<double>(const std::vector<Source>&, Rule, void*, cudaStream_t);
#endif

}  // namespace paropt::cuda::ranges
