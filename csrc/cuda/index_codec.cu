// The kernels and launchers of the index codecs for one list; codec_kernels.cuh has their stages.

#include "cuda/codec_kernels.cuh"
#include "index_codec.cuh"

namespace paropt::cuda {
namespace {

using namespace codec_kernels;

template <bool kGaps, class I>
__global__ void __launch_bounds__(kThreads)
    plan_kernel(const I* indices, std::size_t k, std::uint64_t n, Work work) {
  plan_blocks<kGaps>(indices, k, n, work);
}

__global__ void __launch_bounds__(kThreads) place_kernel(std::size_t k, Work work) {
  place_blocks(k, work);
}

template <bool kGaps, class I>
__global__ void __launch_bounds__(kThreads)
    encode_kernel(const I* indices, std::size_t k, Work work, std::uint8_t* out) {
  encode_blocks<kGaps>(indices, k, work, out);
}

template <class I>
__global__ void __launch_bounds__(kThreads)
    check_kernel(const I* indices, std::size_t k, std::uint64_t n, State* state, Fault fault) {
  check_order(indices, k, n, state, fault);
}

__global__ void __launch_bounds__(kThreads)
    directory_kernel(const std::uint8_t* data, std::size_t size, std::size_t k, Work work) {
  read_directory(data, size, k, work);
}

template <bool kGaps>
__global__ void __launch_bounds__(kThreads)
    span_kernel(const std::uint8_t* data, std::size_t k, Work work) {
  find_spans<kGaps>(data, k, work);
}

__global__ void __launch_bounds__(kThreads)
    start_kernel(std::uint64_t n, std::size_t k, Work work) {
  find_starts(n, k, work);
}

template <bool kGaps, class Sink>
__global__ void __launch_bounds__(kThreads)
    decode_kernel(const std::uint8_t* data, std::size_t k, Work work, Sink sink) {
  decode_blocks<kGaps>(data, k, work, sink, {blockIdx.x, ceil_div(k, kBlock), gridDim.x});
}

__global__ void __launch_bounds__(kThreads)
    count_ones_kernel(const std::uint8_t* data, std::size_t size, std::uint64_t n, Work work) {
  count_ones(data, size, n, work);
}

__global__ void __launch_bounds__(kThreads)
    rank_ones_kernel(std::size_t tiles, std::size_t k, Work work) {
  rank_ones(tiles, k, work);
}

template <class Sink>
__global__ void __launch_bounds__(kThreads)
    list_ones_kernel(const std::uint8_t* data, std::size_t size, Work work, Sink sink) {
  decode_tiles(data, size, work, sink, {blockIdx.x, ceil_div(size, kBitmapTile * 4), gridDim.x});
}

template <class I, class U>
__global__ void __launch_bounds__(kThreads)
    raw_kernel(const I* indices, std::size_t k, State* state, U* out) {
  if (state->fault != kNone) return;
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    out[i] = static_cast<U>(indices[i]);
  }
  if (grid_thread() == 0) state->bytes = k * sizeof(U);
}

// The bitmap is zero on entry. Its last word may be incomplete; one thread writes that bytewise.
template <class I>
__global__ void __launch_bounds__(kThreads)
    bitmap_kernel(const I* indices, std::size_t k, std::uint64_t n, State* state,
                  std::uint8_t* out) {
  if (state->fault != kNone) return;
  const std::size_t bytes = (n + 7) / 8, whole = bytes / 4;
  auto* words = reinterpret_cast<std::uint32_t*>(out);
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    const std::uint64_t index = indices[i];
    if (index / 32 < whole) atomicOr(&words[index / 32], 1u << index % 32);
  }
  if (grid_thread() > 0) return;
  state->bytes = bytes;
  for (std::size_t i = k; i-- > 0 && indices[i] / 32 >= whole;) {
    out[indices[i] / 8] = static_cast<std::uint8_t>(out[indices[i] / 8] | 1u << indices[i] % 8);
  }
}

// A sink takes the decoded indices. This one lists them.
template <class I>
struct List {
  I* out;
  __device__ void operator()(std::size_t i, std::uint64_t index) const {
    out[i] = static_cast<I>(index);
  }
  __device__ void take(std::size_t i, const Count* indices, unsigned count) const {
#pragma unroll
    for (unsigned j = 0; j < kEach; ++j) {
      if (j < count) (*this)(i + j, indices[j]);
    }
  }
};

struct None {};

template <class U, class Sink>
__global__ void __launch_bounds__(kThreads)
    list_raw_kernel(const U* indices, std::size_t k, const State* state, Sink sink) {
  if (state->fault != kNone) return;
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) sink(i, indices[i]);
}

template <class Sink>
__global__ void __launch_bounds__(kThreads) list_all_kernel(std::size_t k, Sink sink) {
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) sink(i, i);
}

// ---- launchers ---------------------------------------------------------------------------------

Work carve(Arena& arena, std::uint64_t n, std::size_t k, Codec codec) {
  Work work = {};
  const bool split = codec == Codec::rice || codec == Codec::elias_fano;
  const std::size_t blocks = split ? ceil_div(k, kBlock) : 0;
  const std::size_t tiles = codec == Codec::bitmap ? ceil_div((n + 7) / 8, kBitmapTile * 4) : 0;
  work.state = arena.take<State>(1);
  work.entries = arena.take<std::uint16_t>(blocks);
  work.starts = arena.take<Count>(std::max(blocks, tiles));
  work.spans = arena.take<Count>(blocks);
  return work;
}

Work work_in(void* workspace, std::uint64_t n, std::size_t k, Codec codec, cudaStream_t stream) {
  Arena arena(workspace);
  const Work work = carve(arena, n, k, codec);
  fill(work.state, 0xff, sizeof(State), stream);  // kNone
  return work;
}

unsigned grid_of_items(std::size_t items) { return grid_for(ceil_div(items, kThreads)); }

template <bool kGaps, class I>
void plan(const I* indices, std::size_t k, std::uint64_t n, const Work& work, cudaStream_t stream) {
  if (k == 0) return;
  launch(plan_kernel<kGaps, I>, grid_for(ceil_div(k, kBlock)), stream, indices, k, n, work);
  launch(place_kernel, 1, stream, k, work);
}

template <bool kGaps, class I>
void encode_split(const I* indices, std::size_t k, std::uint64_t n, const Work& work,
                  std::uint8_t* out, cudaStream_t stream) {
  plan<kGaps>(indices, k, n, work, stream);
  if (k == 0) return;
  launch(encode_kernel<kGaps, I>, grid_for(ceil_div(k, kBlock)), stream, indices, k, work, out);
}

template <class Sink>
constexpr bool kChecksOnly = std::is_same_v<Sink, None>;

template <bool kGaps, class Sink>
void decode_split(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                  const Work& work, Sink sink, cudaStream_t stream) {
  const std::size_t blocks = ceil_div(k, kBlock);
  const unsigned grid = grid_for(blocks);
  launch(directory_kernel, 1, stream, data, size, k, work);
  launch(span_kernel<kGaps>, grid, stream, data, k, work);
  launch(start_kernel, 1, stream, n, k, work);
  if constexpr (!kChecksOnly<Sink>) {
    launch(decode_kernel<kGaps, Sink>, grid, stream, data, k, work, sink);
  }
}

template <class Sink>
void decode_bitmap(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                   const Work& work, Sink sink, cudaStream_t stream) {
  if (size == 0) return;
  const std::size_t tiles = ceil_div(size, kBitmapTile * 4);
  launch(count_ones_kernel, grid_for(tiles), stream, data, size, n, work);
  launch(rank_ones_kernel, 1, stream, tiles, k, work);
  if constexpr (!kChecksOnly<Sink>) {
    launch(list_ones_kernel<Sink>, grid_for(tiles), stream, data, size, work, sink);
  }
}

template <class U, class Sink>
void decode_raw(const std::uint8_t* data, std::uint64_t n, std::size_t k, const Work& work,
                Sink sink, cudaStream_t stream) {
  if (k == 0) return;
  const auto* indices = reinterpret_cast<const U*>(data);
  launch(check_kernel<U>, grid_of_items(k), stream, indices, k, n, work.state, kAscending);
  if constexpr (!kChecksOnly<Sink>) {
    launch(list_raw_kernel<U, Sink>, grid_of_items(k), stream, indices, k, work.state, sink);
  }
}

__global__ void fault_kernel(State* state, Fault fault) {
  if (threadIdx.x == 0) report(state, 0, fault);
}

template <class Sink>
void walk(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k, Codec codec,
          void* workspace, Sink sink, cudaStream_t stream) {
  if (k > std::size_t{1} << 34) {
    throw std::invalid_argument("k must be at most 2^34 on the GPU, got " + std::to_string(k));
  }
  const Work work = work_in(workspace, n, k, codec, stream);
  if (!size_fits(size, n, k, codec)) return launch(fault_kernel, 1, stream, work.state, kSize);
  if (codec == Codec::bitmap) return decode_bitmap(data, size, n, k, work, sink, stream);
  if (k == 0) return;
  switch (codec) {
    case Codec::rice:
      return decode_split<true>(data, size, n, k, work, sink, stream);
    case Codec::elias_fano:
      return decode_split<false>(data, size, n, k, work, sink, stream);
    case Codec::raw:
      if (narrow(n)) return decode_raw<std::uint32_t>(data, n, k, work, sink, stream);
      return decode_raw<std::uint64_t>(data, n, k, work, sink, stream);
    default:
      if constexpr (!kChecksOnly<Sink>) {
        launch(list_all_kernel<Sink>, grid_of_items(k), stream, k, sink);
      }
  }
}

State fetch_state(const void* workspace, cudaStream_t stream) {
  return fetch(static_cast<const State*>(workspace), stream);
}

std::uint64_t bytes_of(const void* workspace, cudaStream_t stream) {
  const State state = fetch_state(workspace, stream);
  if (state.fault == kNone) return state.bytes == kNone ? 0 : state.bytes;
  throw std::invalid_argument("indices must be strictly ascending and below n, entry " +
                              std::to_string(state.fault >> kFaultBits) + " is not");
}

std::string fault_text(Count fault) {
  const std::string block = " in block " + std::to_string(fault >> kFaultBits);
  switch (static_cast<unsigned>(fault & ((1u << kFaultBits) - 1))) {
    case kLowBits:
      return "low bits must be at most " + std::to_string(kMaxLowBits) + block;
    case kUnary:
      return "unary stream must hold as many ones as the block has indices and end with one" +
             block;
    case kSpare:
      return "spare low bits must be zero" + block;
    case kAscending:
      return "indices must be strictly ascending" + block;
    case kBelow:
      return "indices must be below n";
    case kOnes:
      return "bitmap must hold as many ones as there are indices";
    case kSpareOnes:
      return "spare bits of the bitmap must be zero";
    default:
      return "index stream is truncated or has trailing bytes";
  }
}

}  // namespace

std::size_t codec_workspace(std::uint64_t n, std::size_t k, Codec codec) {
  Arena measure(nullptr);
  carve(measure, n, k, codec);
  return measure.used();
}

template <class I>
void plan_rice(const I* indices, std::size_t k, std::uint64_t n, void* workspace,
               cudaStream_t stream) {
  plan<true>(indices, k, n, work_in(workspace, n, k, Codec::rice, stream), stream);
}

std::uint64_t rice_bytes(const void* workspace, cudaStream_t stream) {
  return bytes_of(workspace, stream);
}

template <class I>
void encode_indices(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                    std::uint8_t* out, void* workspace, cudaStream_t stream) {
  const Work work = work_in(workspace, n, k, codec, stream);
  if (codec == Codec::rice) return encode_split<true>(indices, k, n, work, out, stream);
  if (codec == Codec::elias_fano) return encode_split<false>(indices, k, n, work, out, stream);
  const unsigned grid = grid_of_items(k);
  launch(check_kernel<I>, grid, stream, indices, k, n, work.state, kOrder);
  if (codec == Codec::bitmap) {
    CUDA_CHECK(cudaMemsetAsync(out, 0, (n + 7) / 8, stream));
    launch(bitmap_kernel<I>, grid, stream, indices, k, n, work.state, out);
  } else if (narrow(n)) {
    launch(raw_kernel<I, std::uint32_t>, grid, stream, indices, k, work.state,
           reinterpret_cast<std::uint32_t*>(out));
  } else {
    launch(raw_kernel<I, std::uint64_t>, grid, stream, indices, k, work.state,
           reinterpret_cast<std::uint64_t*>(out));
  }
}

std::uint64_t encoded_bytes(const void* workspace, cudaStream_t stream) {
  return bytes_of(workspace, stream);
}

template <class I>
void decode_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                    Codec codec, I* out, void* workspace, cudaStream_t stream) {
  walk(data, size, n, k, codec, workspace, List<I>{out}, stream);
}

void check_decoded(const void* workspace, cudaStream_t stream) {
  const State state = fetch_state(workspace, stream);
  if (state.fault != kNone) throw FormatError(fault_text(state.fault));
}

void validate_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                      Codec codec, void* workspace, cudaStream_t stream) {
  walk(data, size, n, k, codec, workspace, None{}, stream);
}

#define PAROPT_CUDA_CODEC(I)                                                                      \
  template void plan_rice(const I*, std::size_t, std::uint64_t, void*, cudaStream_t);             \
  template void encode_indices(const I*, std::size_t, std::uint64_t, Codec, std::uint8_t*, void*, \
                               cudaStream_t);                                                     \
  template void decode_indices(const std::uint8_t*, std::size_t, std::uint64_t, std::size_t,      \
                               Codec, I*, void*, cudaStream_t);
PAROPT_CUDA_CODEC(std::uint32_t)
PAROPT_CUDA_CODEC(std::uint64_t)

}  // namespace paropt::cuda
