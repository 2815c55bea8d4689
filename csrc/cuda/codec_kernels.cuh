// Encode ascending indices as bytes, and decode them; docs/reference/message-format.md describes
// the formats.
//
// Each thread block works on a block of 1024 indices. It must know where the bytes of its block
// begin and which index comes before it. So there are two kernels with a scan in between: the first
// finds the length of every block, the second writes. The first kernel of a decoder also checks
// everything, so that the second one writes all or nothing.
#pragma once

#include "cuda/cuda_common.cuh"
#include "kernels/common/message_format.hpp"

namespace paropt::cuda::codec_kernels {

constexpr unsigned kBlock = kIndexBlock;
constexpr unsigned kEach = kBlock / kThreads;  // neighbouring indices per thread
constexpr unsigned kLowWords = kBlock * kMaxLowBits / 32, kUnaryWords = (kMaxUnaryBytes + 1) / 4;
constexpr unsigned kBitmapTile = 4 * kThreads;  // words of a bitmap
constexpr Count kFar = Count{1} << 41;          // beyond every index
constexpr Count kNone = ~Count{0};

// The kind of a fault, in the low bits of State::fault; the high bits are its block or index. Of
// several faults the one at the lowest place is kept.
enum Fault : unsigned {
  kOrder = 1,  // indices to encode do not ascend or are not below n
  kLowBits,    // the parameter of a block is too large
  kUnary,      // a unary stream has the wrong number of ones or does not end with one
  kSpare,      // spare low bits are not zero
  kAscending,  // decoded indices do not ascend
  kBelow,      // decoded indices are not below n
  kSize,       // bytes are missing or left over
  kOnes,       // a bitmap has the wrong number of ones
  kSpareOnes,  // bits of a bitmap beyond n are not zero
};
constexpr unsigned kFaultBits = 4;

struct State {
  Count bytes;  // written by the encoder
  Count fault;
};

struct Work {
  State* state;
  std::uint16_t* entries;  // of the directory, by block
  Count* starts;           // of the bytes of each block
  Count* spans;            // how many positions each block spans, then where it starts
};

__device__ inline void report(State* state, std::size_t place, Fault fault) {
  atomicMin(&state->fault, Count{place} << kFaultBits | fault);
}

__device__ __forceinline__ unsigned block_count(std::size_t k, std::size_t block) {
  const std::size_t rest = k - block * kBlock;
  return rest < kBlock ? static_cast<unsigned>(rest) : kBlock;
}

__device__ __forceinline__ unsigned low_bytes(unsigned count, unsigned low_bits) {
  return (count * low_bits + 7) / 8;
}

__device__ __forceinline__ unsigned bit_length(std::uint64_t x) {
  return 64u - static_cast<unsigned>(__clzll(static_cast<long long>(x)));
}

// Replace each number by the sum of those before it, and return the sum of all. Sums stop growing
// at kFar, beyond every index. Runs in one thread block.
template <class Get, class Set>
__device__ Count scan(std::size_t size, Get get, Set set) {
  const auto add = [](Count a, Count b) { return a + b < kFar ? a + b : kFar; };
  constexpr unsigned kItems = 8;  // that a thread fetches at once
  Count total = 0;
#pragma unroll 1
  for (std::size_t first = 0; first < size; first += kItems * kThreads) {
    const std::size_t begin = first + threadIdx.x * kItems;
    Count items[kItems], mine = 0, all;  // of at most 2^13 * 2^41
#pragma unroll
    for (unsigned j = 0; j < kItems; ++j) items[j] = begin + j < size ? get(begin + j) : 0;
#pragma unroll
    for (unsigned j = 0; j < kItems; ++j) mine += items[j];
    Count before = add(total, block_sum_below(mine, all));
#pragma unroll
    for (unsigned j = 0; j < kItems; ++j) {
      if (begin + j < size) set(begin + j, before);
      before = add(before, items[j]);
    }
    total = add(total, all);
  }
  return total;
}

// ---- encoding ----------------------------------------------------------------------------------

// One block of the indices to encode.
template <class I>
struct BlockIndices {
  std::uint64_t start;  // the lowest index that the block could have
  unsigned count;
  const I* at;

  __device__ BlockIndices(const I* indices, std::size_t k, std::size_t block)
      : start(block == 0 ? 0 : std::uint64_t{indices[block * kBlock - 1]} + 1),
        count(block_count(k, block)),
        at(indices + block * kBlock) {}

  __device__ std::uint64_t gap(unsigned i) const {
    return at[i] - (i == 0 ? start : std::uint64_t{at[i - 1]} + 1);
  }
  __device__ std::uint64_t distance(unsigned i) const { return at[i] - start; }
};

struct Parameter {
  unsigned low_bits, unary_bytes;
};

// See docs/reference/message-format.md. All threads must call it, each with kEach of the gaps.
template <class I>
__device__ Parameter plan_rice_block(const BlockIndices<I>& block, const I* own) {
  const std::uint64_t gaps = block.distance(block.count - 1) + 1 - block.count;
  const std::uint64_t scaled = gaps * 177 / 256;
  const unsigned width = bit_length(block.count == kBlock ? scaled / kBlock : scaled / block.count);
  const unsigned l = width > 0 ? width - 1 : 0;
  unsigned both = 0;  // the quotients add up to less than 3 kBlock, so one sum serves both
#pragma unroll
  for (unsigned j = 0; j < kEach; ++j) {
    const auto quotient = static_cast<unsigned>(own[j] >> l);
    both += quotient | quotient >> 1 << 16;
  }
  both = block_sum(both);
  const unsigned sum = both & 0xffff, next = both >> 16;
  const bool more = next + block.count < sum;
  return {l + more, (block.count + (more ? next : sum) + 7) / 8};
}

template <class I>
__device__ Parameter plan_elias_fano_block(const BlockIndices<I>& block) {
  const std::uint64_t last = block.distance(block.count - 1);
  unsigned l = 0;
  while ((last >> l) - (last >> (l + 1)) > block.count) ++l;
  return {l, static_cast<unsigned>(((last >> l) + block.count + 7) / 8)};
}

template <bool kGaps, class I>
__device__ void plan_blocks(const I* indices, std::size_t k, std::uint64_t n, Work work) {
  for (std::size_t b = blockIdx.x; b * kBlock < k; b += gridDim.x) {
    const BlockIndices<I> block(indices, k, b);
    I gaps[kEach] = {};
    unsigned wrong = kBlock;
#pragma unroll
    for (unsigned j = kEach; j-- > 0;) {
      const unsigned i = j * kThreads + threadIdx.x;
      if (i >= block.count) continue;
      const bool is_first = b == 0 && i == 0;
      const I index = block.at[i], before = is_first ? ~I{0} : *(block.at + i - 1);
      gaps[j] = index - before - 1;
      if ((!is_first && before >= index) || index >= n) wrong = i;
    }
    if (wrong < kBlock) report(work.state, b * kBlock + wrong, kOrder);
    if (__syncthreads_or(wrong < kBlock)) continue;
    const Parameter chosen = kGaps ? plan_rice_block(block, gaps) : plan_elias_fano_block(block);
    if (threadIdx.x > 0) continue;
    work.entries[b] = static_cast<std::uint16_t>(chosen.low_bits << 10 | chosen.unary_bytes);
    work.starts[b] = low_bytes(block.count, chosen.low_bits) + chosen.unary_bytes;
  }
}

__device__ inline void place_blocks(std::size_t k, Work work) {
  if (work.state->fault != kNone) return;
  const std::size_t blocks = ceil_div(k, kBlock);
  Count* starts = work.starts;
  const Count total = scan(
      blocks, [=](std::size_t i) { return starts[i]; },
      [=](std::size_t i, Count start) { starts[i] = start; });
  if (threadIdx.x == 0) work.state->bytes = blocks * kEntry + total;
}

// Set `bits` from bit `at` on, atomically, since other threads may set bits of the same word.
__device__ inline void put_bits(std::uint32_t* words, unsigned at, std::uint64_t bits) {
  for (unsigned word = at / 32, offset = at % 32; bits != 0; ++word) {
    const auto part = static_cast<std::uint32_t>(bits << offset);
    if (part != 0) atomicOr(&words[word], part);
    bits >>= 32 - offset;
    offset = 0;
  }
}

// Copy bytes from words in shared memory to any address.
__device__ inline void copy_out(const std::uint32_t* words, unsigned bytes, std::uint8_t* to) {
  const auto misfit = static_cast<unsigned>(reinterpret_cast<std::uintptr_t>(to) % 4);
  const unsigned head = misfit == 0 ? 0 : 4 - misfit, whole = bytes < head ? 0 : (bytes - head) / 4;
  const auto byte = [=](unsigned i) {
    return static_cast<std::uint8_t>(words[i / 4] >> 8 * (i % 4));
  };
  for (unsigned i = threadIdx.x; i < whole; i += kThreads) {
    const unsigned at = head + 4 * i;
    const std::uint64_t two = words[at / 4] | std::uint64_t{words[at / 4 + 1]} << 32;
    *reinterpret_cast<std::uint32_t*>(to + at) = static_cast<std::uint32_t>(two >> 8 * (at % 4));
  }
  if (threadIdx.x < head && threadIdx.x < bytes) to[threadIdx.x] = byte(threadIdx.x);
  const unsigned rest = head + 4 * whole;
  if (rest + threadIdx.x < bytes) to[rest + threadIdx.x] = byte(rest + threadIdx.x);
}

// Write both streams of a block to `words`.
template <bool kGaps, class I>
__device__ void make_streams(const BlockIndices<I>& block, unsigned low_bits, unsigned unary_at,
                             std::uint32_t* words) {
  const std::uint64_t mask = (std::uint64_t{1} << low_bits) - 1;
  const unsigned first = threadIdx.x * kEach;
  std::uint64_t split[kEach];
  unsigned mine = 0, all;
#pragma unroll
  for (unsigned j = 0; j < kEach; ++j) {
    const unsigned i = first + j;
    if (i >= block.count) break;
    split[j] = kGaps ? block.gap(i) : block.distance(i);
    mine += static_cast<unsigned>(split[j] >> low_bits);
  }
  unsigned before = block_sum_below(kGaps ? mine : 0u, all);
#pragma unroll
  for (unsigned j = 0; j < kEach; ++j) {
    const unsigned i = first + j;
    if (i >= block.count) break;
    const auto high = static_cast<unsigned>(split[j] >> low_bits);
    before = kGaps ? before + high : high;
    put_bits(words, i * low_bits, split[j] & mask);
    put_bits(words, unary_at + before + i, 1);
  }
}

template <bool kGaps, class I>
__device__ void encode_blocks(const I* indices, std::size_t k, Work work, std::uint8_t* out) {
  __shared__ std::uint32_t words[kLowWords + kUnaryWords + 1];
  if (work.state->fault != kNone) return;
  const std::size_t blocks = ceil_div(k, kBlock);
  for (std::size_t b = blockIdx.x; b < blocks; b += gridDim.x) {
    const BlockIndices<I> block(indices, k, b);
    const unsigned entry = work.entries[b], low_bits = entry >> 10;
    const unsigned lows = low_bytes(block.count, low_bits);
    const unsigned bytes = lows + (entry & kMaxUnaryBytes);
    for (unsigned i = threadIdx.x; i <= ceil_div(bytes, 4); i += kThreads) words[i] = 0;
    __syncthreads();
    make_streams<kGaps>(block, low_bits, 8 * lows, words);
    __syncthreads();
    copy_out(words, bytes, out + blocks * kEntry + work.starts[b]);
    if (threadIdx.x == 0)
      reinterpret_cast<std::uint16_t*>(out)[b] = static_cast<std::uint16_t>(entry);
    __syncthreads();
  }
}

template <class I>
__device__ void check_order(const I* indices, std::size_t k, std::uint64_t n, State* state,
                            Fault fault) {
  const std::size_t in_block = fault == kOrder ? 1 : kBlock;
  for (std::size_t i = grid_thread(); i < k; i += grid_threads()) {
    if (i > 0 && indices[i - 1] >= indices[i]) report(state, i / in_block, fault);
    if (indices[i] >= n) report(state, i / in_block, fault == kOrder ? kOrder : kBelow);
  }
}

// ---- decoding ----------------------------------------------------------------------------------

// Find the start of every block, and check their total size. Runs in one thread block.
__device__ inline void read_directory(const std::uint8_t* data, std::size_t size, std::size_t k,
                                      Work work) {
  const auto* entries = reinterpret_cast<const std::uint16_t*>(data);
  const std::size_t blocks = ceil_div(k, kBlock);
  State* state = work.state;
  Count* starts = work.starts;
  const Count total = scan(
      blocks,
      [=](std::size_t b) -> Count {
        const unsigned entry = entries[b], low_bits = entry >> 10;
        if (low_bits > kMaxLowBits) report(state, b, kLowBits);
        return low_bytes(block_count(k, b), low_bits) + (entry & kMaxUnaryBytes);
      },
      [=](std::size_t b, Count start) { starts[b] = start; });
  if (threadIdx.x == 0 && blocks * kEntry + total != size) report(state, blocks, kSize);
}

// One block of indices while it is decoded, in shared memory.
struct Streams {
  std::uint32_t lows[kLowWords + 2];
  std::uint32_t unary[kUnaryWords];
  std::uint16_t ones[kBlock];  // the positions of the ones in the unary stream
};

__device__ inline void load_bytes(const std::uint8_t* from, unsigned bytes, std::uint32_t* words,
                                  unsigned size) {
  for (unsigned i = threadIdx.x; i < size; i += kThreads) {
    std::uint32_t word = 0;
#pragma unroll
    for (unsigned j = 0; j < 4; ++j) {
      if (4 * i + j < bytes) word |= std::uint32_t{from[4 * i + j]} << 8 * j;
    }
    words[i] = word;
  }
}

// List the ones of the unary stream and return how many there are.
__device__ inline unsigned list_ones(Streams& streams) {
  constexpr unsigned kWords = kUnaryWords / kThreads > 0 ? kUnaryWords / kThreads : 1;
  const unsigned first = threadIdx.x * kWords;
  unsigned mine = 0, all;
  for (unsigned w = first; w < first + kWords && w < kUnaryWords; ++w) {
    mine += static_cast<unsigned>(__popc(streams.unary[w]));
  }
  unsigned rank = block_sum_below(mine, all);
  for (unsigned w = first; w < first + kWords && w < kUnaryWords; ++w) {
    for (std::uint32_t word = streams.unary[w]; word != 0; word &= word - 1, ++rank) {
      const auto bit = static_cast<unsigned>(__ffs(static_cast<int>(word)) - 1);
      if (rank < kBlock) streams.ones[rank] = static_cast<std::uint16_t>(32 * w + bit);
    }
  }
  __syncthreads();
  return all;
}

__device__ inline std::uint64_t low_of(const Streams& streams, unsigned i, unsigned low_bits) {
  const unsigned at = i * low_bits, word = at / 32, offset = at % 32;
  std::uint64_t bits = streams.lows[word] | std::uint64_t{streams.lows[word + 1]} << 32;
  bits >>= offset;
  if (offset > 0) bits |= std::uint64_t{streams.lows[word + 2]} << (64 - offset);
  return bits & ((std::uint64_t{1} << low_bits) - 1);
}

// Decode a block into the distances of its indices from its start, kEach per thread. `fault` is 0
// or a Fault, the same for all threads.
template <bool kGaps>
__device__ void decode_block(const std::uint8_t* data, unsigned entry, unsigned count,
                             Streams& streams, Count* distances, unsigned& fault) {
  const unsigned low_bits = entry >> 10, unary_bytes = entry & kMaxUnaryBytes;
  const unsigned lows = low_bytes(count, low_bits);
  load_bytes(data, lows, streams.lows, (lows + 3) / 4 + 2);
  load_bytes(data + lows, unary_bytes, streams.unary, kUnaryWords);
  __syncthreads();
  const unsigned ones = list_ones(streams);
  const bool ends = unary_bytes > 0 && data[lows + unary_bytes - 1] != 0;
  const unsigned spare = 8 * lows - count * low_bits;
  fault = 0;
  if (ones != count || !ends) {
    fault = kUnary;
  } else if (spare > 0 && data[lows - 1] >> (8 - spare) != 0) {
    fault = kSpare;
  }
  if (fault != 0) return;
  const unsigned first = threadIdx.x * kEach;
  Count sum = 0, all;
#pragma unroll
  for (unsigned j = 0; j < kEach; ++j) {
    const unsigned i = first + j;
    distances[j] = i < count ? low_of(streams, i, low_bits) : 0;
    sum += distances[j];
  }
  Count before = block_sum_below(kGaps ? sum : Count{0}, all);
#pragma unroll
  for (unsigned j = 0; j < kEach; ++j) {
    const unsigned i = first + j;
    if (i >= count) break;
    const Count high = Count{streams.ones[i] - i} << low_bits;
    before = kGaps ? before + distances[j] : distances[j];
    distances[j] = high + before + (kGaps ? i : 0);
  }
}

// Whether the distances of this thread ascend, also from the last one of the thread before.
__device__ inline bool ascends(const Streams& streams, const Count* distances, unsigned first,
                               unsigned count, unsigned low_bits) {
  Count before = 0;
  if (first > 0 && first < count) {
    before = (Count{streams.ones[first - 1] - (first - 1)} << low_bits) +
             low_of(streams, first - 1, low_bits);
  }
  for (unsigned j = 0; j < kEach && first + j < count; ++j) {
    if (first + j > 0 && distances[j] <= before) return false;
    before = distances[j];
  }
  return true;
}

// Check every block and find how many positions it spans.
template <bool kGaps>
__device__ void find_spans(const std::uint8_t* data, std::size_t k, Work work) {
  __shared__ Streams streams;
  if (work.state->fault != kNone) return;
  const std::size_t blocks = ceil_div(k, kBlock);
  const auto* entries = reinterpret_cast<const std::uint16_t*>(data);
  for (std::size_t b = blockIdx.x; b < blocks; b += gridDim.x) {
    const unsigned entry = entries[b], count = block_count(k, b), first = threadIdx.x * kEach;
    Count distances[kEach];
    unsigned fault;
    decode_block<kGaps>(data + blocks * kEntry + work.starts[b], entry, count, streams, distances,
                        fault);
    if (fault == 0 && !kGaps) {
      const bool fine = ascends(streams, distances, first, count, entry >> 10);
      if (__syncthreads_or(!fine)) fault = kAscending;
    }
    if (fault != 0 && threadIdx.x == 0) report(work.state, b, static_cast<Fault>(fault));
#pragma unroll
    for (unsigned j = 0; j < kEach; ++j) {
      if (fault == 0 && first + j + 1 == count) {
        work.spans[b] = distances[j] + 1 < kFar ? distances[j] + 1 : kFar;
      }
    }
    __syncthreads();
  }
}

__device__ inline void find_starts(std::uint64_t n, std::size_t k, Work work) {
  if (work.state->fault != kNone) return;
  Count* spans = work.spans;
  const std::size_t blocks = ceil_div(k, kBlock);
  const Count end = scan(
      blocks, [=](std::size_t b) { return spans[b]; },
      [=](std::size_t b, Count start) { spans[b] = start; });
  if (threadIdx.x == 0 && end > n) report(work.state, blocks - 1, kBelow);
}

struct Stretch {  // the blocks or tiles that a thread block decodes
  std::size_t begin, end, step;
};

// A sink's take(i, indices, count) gets the first `count` of kEach indices, from number i on.
template <bool kGaps, class Sink>
__device__ void decode_blocks(const std::uint8_t* data, std::size_t k, Work work, Sink sink,
                              Stretch own) {
  __shared__ Streams streams;
  if (work.state->fault != kNone) return;
  const std::size_t blocks = ceil_div(k, kBlock);
  const auto* entries = reinterpret_cast<const std::uint16_t*>(data);
  for (std::size_t b = own.begin; b < own.end; b += own.step) {
    const unsigned count = block_count(k, b), first = threadIdx.x * kEach;
    Count distances[kEach];
    unsigned fault;
    decode_block<kGaps>(data + blocks * kEntry + work.starts[b], entries[b], count, streams,
                        distances, fault);
    const Count start = work.spans[b];
#pragma unroll
    for (unsigned j = 0; j < kEach; ++j) distances[j] += start;
    sink.take(b * kBlock + first, distances, first < count ? count - first : 0);
    __syncthreads();
  }
}

// A word of a bitmap; bytes beyond its end are zero.
__device__ inline std::uint32_t bitmap_word(const std::uint8_t* data, std::size_t word,
                                            std::size_t size) {
  if (4 * word + 4 <= size) return reinterpret_cast<const std::uint32_t*>(data)[word];
  std::uint32_t bits = 0;
  for (std::size_t i = 4 * word; i < size; ++i) bits |= std::uint32_t{data[i]} << 8 * (i % 4);
  return bits;
}

// The words of a tile that one thread reads, and how many of their bits are set.
struct BitmapPart {
  std::size_t first;
  std::uint32_t words[4];

  __device__ BitmapPart(const std::uint8_t* data, std::size_t size, std::size_t tile)
      : first(tile * kBitmapTile + threadIdx.x * 4) {
    for (unsigned w = 0; w < 4; ++w) words[w] = bitmap_word(data, first + w, size);
  }
  __device__ unsigned ones() const {
    int ones = 0;
    for (std::uint32_t word : words) ones += __popc(word);
    return static_cast<unsigned>(ones);
  }
};

__device__ inline void count_ones(const std::uint8_t* data, std::size_t size, std::uint64_t n,
                                  Work work) {
  if (grid_thread() == 0 && n % 8 != 0 && data[size - 1] >> (n % 8) != 0) {
    report(work.state, 0, kSpareOnes);
  }
  for (std::size_t tile = blockIdx.x; tile * kBitmapTile * 4 < size; tile += gridDim.x) {
    const unsigned ones = block_sum(BitmapPart(data, size, tile).ones());
    if (threadIdx.x == 0) work.starts[tile] = ones;
  }
}

__device__ inline void rank_ones(std::size_t tiles, std::size_t k, Work work) {
  Count* starts = work.starts;
  const Count total = scan(
      tiles, [=](std::size_t i) { return starts[i]; },
      [=](std::size_t i, Count start) { starts[i] = start; });
  if (threadIdx.x == 0 && total != k) report(work.state, 0, kOnes);
}

template <class Sink>
__device__ void decode_tiles(const std::uint8_t* data, std::size_t size, Work work, Sink sink,
                             Stretch own) {
  if (work.state->fault != kNone) return;
  for (std::size_t tile = own.begin; tile < own.end; tile += own.step) {
    const BitmapPart part(data, size, tile);
    unsigned all;
    std::size_t rank = work.starts[tile] + block_sum_below(part.ones(), all);
    for (unsigned w = 0; w < 4; ++w) {
      for (std::uint32_t word = part.words[w]; word != 0; word &= word - 1) {
        const auto bit = static_cast<unsigned>(__ffs(static_cast<int>(word)) - 1);
        sink(rank++, (part.first + w) * 32 + bit);
      }
    }
  }
}

PAROPT_HOST_DEVICE inline bool narrow(std::uint64_t n) { return n <= std::uint64_t{1} << 32; }

// The checks that need only the sizes.
PAROPT_HOST_DEVICE inline bool size_fits(std::size_t size, std::uint64_t n, std::size_t k,
                                         Codec codec) {
  if (codec == Codec::bitmap) return size == (n + 7) / 8 && (size > 0 || k == 0);
  if (codec == Codec::raw) return size == k * (narrow(n) ? 4 : 8);
  if (codec == Codec::full) return size == 0 && k == n;
  return k == 0 ? size == 0 : size / kEntry >= ceil_div(k, kBlock);
}

}  // namespace paropt::cuda::codec_kernels
