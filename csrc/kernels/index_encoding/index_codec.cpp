#include "index_codec.hpp"

#include <algorithm>
#include <numeric>
#include <string>

#include "base/common.hpp"
#include "base/scratch.hpp"
#include "base/workspace.hpp"
#include "bit_packing.hpp"
#include "index_ranges.hpp"
#include "kernels/quantization/quantize.hpp"
#include "packed_codec.hpp"

namespace paropt {

constexpr std::size_t kBlock = kIndexBlock;
constexpr std::size_t kSlack = 64;  // what the loops may access past a stream

}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/ones_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/scatter_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/index_encoding/bit_packing_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/index_encoding/index_codec_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

constexpr std::size_t kMaxLowBytes = kBlock * kMaxLowBits / 8;
constexpr std::size_t kBitmapPiece = kBlock / 8;  // bytes of a bitmap that are decoded at once

// One block as the directory describes it: where its streams are and how they are read.
struct Block {
  unsigned low_bits;
  std::size_t count, low_bytes, unary_bytes;
  bool ascends = false;  // planning has shown that its indices do
};

std::size_t block_count(std::size_t k, std::size_t block) {
  return std::min(kBlock, k - block * kBlock);
}

Block block_of(std::size_t count, unsigned low_bits, std::uint64_t quotients) {
  return {low_bits, count, (count * low_bits + 7) / 8,
          static_cast<std::size_t>(count + quotients + 7) / 8};
}

// For gaps with a geometric distribution the best parameter is near log2(ln 2 * mean gap); ln 2 is
// taken as 177/256. The exact sizes for this parameter and the next one decide.
template <class I>
Block plan_rice(const I* indices, std::size_t count, std::uint64_t start) {
  const std::uint64_t gaps = std::uint64_t{indices[count - 1]} + 1 - start - count;
  const unsigned width = bit_width(gaps * 177 / 256 / count);
  const unsigned l = width > 0 ? width - 1 : 0;
  std::uint64_t sums[2];
  const I bits = PAROPT_DISPATCH_AVX2(quotient_sums(indices, count, start, l, sums));
  const unsigned more = sums[1] + count < sums[0];
  Block block = block_of(count, l + more, sums[more]);
  // Such gaps cannot wrap around and still end after `start`.
  block.ascends = bits < (std::uint64_t{1} << 32) / kBlock;
  return block;
}

// The sum of all quotients is the quotient of the last distance; one more low bit would halve it.
Block plan_elias_fano(std::uint64_t last, std::size_t count) {
  unsigned l = 0;
  while ((last >> l) - (last >> (l + 1)) > count) ++l;
  return block_of(count, l, last >> l);
}

template <class I>
void check_indices(const I* indices, std::size_t k, std::uint64_t n) {
  if (k == 0) return;
  parallel_ranges(k, kBlock, k, [=](std::size_t first, std::size_t end) {
    first -= first > 0;
    if (PAROPT_DISPATCH_AVX2(ascending(indices + first, end - first))) return;
    const I* bad =
        std::adjacent_find(indices + first, indices + end, [](I a, I b) { return a >= b; });
    throw std::invalid_argument("indices must be strictly ascending, got " +
                                std::to_string(bad[0]) + " before " + std::to_string(bad[1]));
  });
  if (indices[k - 1] >= n) {
    throw std::invalid_argument("indices must be below n = " + std::to_string(n) + ", got " +
                                std::to_string(indices[k - 1]));
  }
}

template <bool kGaps, class I>
Block plan(const I* indices, std::size_t count, std::uint64_t start) {
  if (kGaps) return plan_rice(indices, count, start);
  return plan_elias_fano(indices[count - 1] - start, count);
}

// Encode the blocks of the indices [first, stop) into `out`, and return their bytes. Each block is
// checked before it is written, which saves a pass over all indices.
template <bool kGaps, class I>
std::size_t encode_blocks(const I* indices, std::size_t k, std::uint64_t n, std::size_t first,
                          std::size_t stop, std::uint8_t* directory, std::uint8_t* out) {
  std::uint8_t* entry = directory + first / kBlock * kEntry;
  std::uint8_t* end = out;
  std::uint64_t start = start_of(indices, first);
  for (std::size_t i = first; i < stop; i += kBlock) {
    const std::size_t count = std::min(kBlock, k - i);
    const std::uint64_t last = indices[i + count - 1];
    if (indices[i] < start || last >= n || last + 1 < start + count) check_indices(indices, k, n);
    const Block block = plan<kGaps>(indices + i, count, start);
    if (!block.ascends) check_indices(indices + i, count, n);
    // The block is encoded on the stack first, since the loops write whole words.
    std::uint8_t streams[kMaxLowBytes + kMaxUnaryBytes + 2 * kSlack];
    std::uint8_t* unary = streams + block.low_bytes + kSlack;
    PAROPT_DISPATCH_AVX2(
        encode_block<kGaps>(indices + i, block.count, start, block.low_bits, streams, unary));
    store(entry, static_cast<std::uint16_t>(block.low_bits << 10 | block.unary_bytes));
    std::memcpy(end, streams, block.low_bytes);
    std::memcpy(end + block.low_bytes, unary, block.unary_bytes);
    entry += kEntry;
    end += block.low_bytes + block.unary_bytes;
    start = last + 1;
  }
  return static_cast<std::size_t>(end - out);
}

template <bool kGaps, class I>
std::size_t encode_split(const I* indices, std::size_t k, std::uint64_t n, std::uint8_t* out) {
  const std::size_t head = ceil_div(k, kBlock) * kEntry;
  const auto range = [=](std::size_t first, std::size_t end, auto& sum_before) {
    const Scratch<std::uint8_t> own(ceil_div(end - first, kBlock) *
                                    (kMaxLowBytes + kMaxUnaryBytes));
    const std::size_t bytes = encode_blocks<kGaps>(indices, k, n, first, end, out, own);
    std::memcpy(out + head + sum_before(bytes), own, bytes);
  };
  const auto bytes = try_parallel_scan(k, kBlock, kCodingWork * k, range);
  return head + (bytes ? *bytes : encode_blocks<kGaps>(indices, k, n, 0, k, out, out + head));
}

// Number of bytes that encode_split<true> would write.
template <class I>
std::uint64_t rice_bytes(const I* indices, std::size_t k) {
  std::atomic<std::uint64_t> bytes{ceil_div(k, kBlock) * kEntry};
  parallel_ranges(k, kBlock, k, [&](std::size_t first, std::size_t end) {
    std::uint64_t own = 0;
    for (std::size_t i = first; i < end; i += kBlock) {
      const Block block = plan_rice(indices + i, std::min(kBlock, k - i), start_of(indices, i));
      own += block.low_bytes + block.unary_bytes;
    }
    bytes += own;
  });
  return bytes;
}

Block read_entry(const std::uint8_t* data, std::size_t block, std::size_t k) {
  const unsigned entry = load<std::uint16_t>(data + block * kEntry);
  const unsigned low_bits = entry >> 10;
  if (low_bits > kMaxLowBits) {
    throw FormatError("low bits must be at most " + std::to_string(kMaxLowBits) + ", got " +
                      std::to_string(low_bits) + " in block " + std::to_string(block));
  }
  const std::size_t count = block_count(k, block);
  return {low_bits, count, (count * low_bits + 7) / 8, entry & kMaxUnaryBytes};
}

// Spare bits must be zero, so that each encoding is unique for its parameters.
void check_streams(const std::uint8_t* lows, const Block& block, std::size_t number, bool decoded) {
  const std::uint8_t* unary = lows + block.low_bytes;
  if (!decoded || unary[block.unary_bytes - 1] == 0) {
    const std::size_t ones = PAROPT_DISPATCH_AVX2(count_ones(unary, block.unary_bytes));
    throw FormatError("unary stream must hold " + std::to_string(block.count) +
                      " ones and end with one, got " + std::to_string(ones) + " in block " +
                      std::to_string(number));
  }
  const std::size_t spare = block.low_bytes * 8 - block.count * block.low_bits;
  if (spare > 0 && unary[-1] >> (8 - spare) != 0) {
    throw FormatError("spare low bits must be zero in block " + std::to_string(number));
  }
}

[[noreturn]] void fail_to_ascend(std::size_t number) {
  throw FormatError("indices must be strictly ascending in block " + std::to_string(number));
}

// Whether the indices of an Elias-Fano block ascend. `end` is one past the last one; the others
// exceed it by less than 2^low_bits. If that could pass 2^32, uint32_t may have truncated indices,
// which then only seem to ascend. So they are decoded again with 64 bits.
template <class I>
bool in_order(const I* decoded, const std::uint8_t* lows, const Block& block, std::uint64_t start,
              std::uint64_t end) {
  if (sizeof(I) == 8 || end + (std::uint64_t{1} << block.low_bits) <= std::uint64_t{1} << 32) {
    return PAROPT_DISPATCH_AVX2(ascending(decoded, block.count));
  }
  std::uint64_t whole[kBlock + kSlack];
  PAROPT_DISPATCH_AVX2(decode_block<false>(lows, lows + block.low_bytes, block.unary_bytes,
                                           block.count, start, block.low_bits, whole));
  return PAROPT_DISPATCH_AVX2(ascending(whole, block.count));
}

// A block's streams with kSlack bytes after them, since the loops read whole words.
struct Padded {
  Padded(const std::uint8_t* from, std::size_t readable, const Block& block) : lows(from) {
    const std::size_t bytes = block.low_bytes + block.unary_bytes;
    if (readable >= bytes + kSlack) return;
    std::memcpy(copy, from, bytes);
    std::memset(copy + bytes, 0, kSlack);
    lows = copy;
  }

  const std::uint8_t* lows;
  std::uint8_t copy[kMaxLowBytes + kMaxUnaryBytes + kSlack];
};

// Decode the indices [first, k) from byte `at` on, as if none preceded them. Returns the position
// after the last one. All walks only validate if `out` is null.
template <bool kGaps, class I>
std::uint64_t walk_blocks(const std::uint8_t* data, std::size_t size, std::size_t at,
                          std::uint64_t n, std::size_t first, std::size_t k, I* out) {
  std::uint64_t start = 0;
  for (std::size_t b = first / kBlock; b * kBlock < k; ++b) {
    const Block block = read_entry(data, b, k);
    const std::size_t bytes = block.low_bytes + block.unary_bytes;
    if (size - at < bytes) {
      throw FormatError("index stream is truncated: block " + std::to_string(b) + " takes " +
                        std::to_string(bytes) + " bytes, got " + std::to_string(size - at));
    }
    const Padded padded(data + at, size - at, block);
    const std::uint8_t* const lows = padded.lows;
    I spare[kBlock + kSlack];
    const bool direct = out != nullptr && k - b * kBlock >= kBlock + kSlack;
    I* indices = direct ? out + b * kBlock : spare;
    const std::uint64_t end =
        PAROPT_DISPATCH_AVX2(decode_block<kGaps>(lows, lows + block.low_bytes, block.unary_bytes,
                                                 block.count, start, block.low_bits, indices));
    check_streams(lows, block, b, end != 0);
    if (!kGaps && !in_order(indices, lows, block, start, end)) fail_to_ascend(b);
    start = end;
    if (start > n) {
      throw FormatError("indices must be below n = " + std::to_string(n) + ", got " +
                        std::to_string(start - 1));
    }
    if (out != nullptr && !direct) std::copy_n(spare, block.count, out + b * kBlock);
    at += bytes;
  }
  return start;
}

template <bool kGaps, class I>
void walk_split(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                I* out) {
  const std::size_t head = ceil_div(k, kBlock) * kEntry;
  if (size < head) {
    throw FormatError("index stream is truncated: the directory takes " + std::to_string(head) +
                      " bytes, got " + std::to_string(size));
  }
  const auto bytes_of = [=](std::size_t first, std::size_t end) {
    std::size_t bytes = 0;
    for (std::size_t b = first / kBlock; b * kBlock < end; ++b) {
      const Block block = read_entry(data, b, k);
      bytes += block.low_bytes + block.unary_bytes;
    }
    return bytes;
  };
  const auto decode = [=](std::size_t first, std::size_t end, std::size_t offset) {
    return walk_blocks<kGaps>(data, size, head + offset, n, first, end, out);
  };
  if (try_parallel_decode(size - head, n, k, kBlock, out, bytes_of, decode)) return;
  decode(0, k, 0);
  if (const std::size_t at = head + bytes_of(0, k); at != size) {
    throw FormatError("index stream has " + std::to_string(size - at) + " trailing bytes");
  }
}

void check_bitmap(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k) {
  if (size != (n + 7) / 8) {
    throw FormatError("bitmap must take " + std::to_string((n + 7) / 8) + " bytes, got " +
                      std::to_string(size));
  }
  if (n % 8 != 0 && data[size - 1] >> (n % 8) != 0) {
    throw FormatError("spare bits of the bitmap must be zero");
  }
  const std::size_t ones = PAROPT_DISPATCH_AVX2(count_ones(data, size));
  if (ones != k) {
    throw FormatError("bitmap must hold " + std::to_string(k) + " ones, got " +
                      std::to_string(ones));
  }
}

// List the ones in the bytes [first, size) of a bitmap.
template <class I>
void list_bitmap(const std::uint8_t* data, std::size_t first, std::size_t size, I* out) {
  for (std::size_t at = first; at < size; at += kBitmapPiece) {
    I indices[kBlock + kSlack];
    const std::size_t bytes = std::min(kBitmapPiece, size - at);
    std::uint8_t padded[kBitmapPiece + kSlack];
    const std::uint8_t* piece = data + at;
    if (size - at < bytes + kSlack) {  // the loops read whole words
      std::memcpy(padded, piece, bytes);
      piece = padded;
    }
    const std::size_t count = PAROPT_DISPATCH_BY_LENGTH(
        8 * size, list_ones(piece, bytes, std::uint64_t{at} * 8, indices));
    out = std::copy_n(indices, count, out);
  }
}

template <class I>
void walk_bitmap(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                 I* out) {
  check_bitmap(data, size, n, k);
  if (out == nullptr) return;
  const auto range = [=](std::size_t first, std::size_t end, auto& sum_before) {
    const std::size_t ones = PAROPT_DISPATCH_AVX2(count_ones(data + first, end - first));
    list_bitmap(data, first, end, out + sum_before(ones));
  };
  if (!try_parallel_scan(size, kBitmapPiece, 2 * size + k, range)) list_bitmap(data, 0, size, out);
}

template <class I>
void write_bitmap(const I* indices, std::size_t k, std::size_t size, std::uint8_t* out) {
  parallel_ranges(size, 64, size / 4 + kCodingWork * k, [=](std::size_t first, std::size_t end) {
    const I* from = std::lower_bound(indices, indices + k, 8 * first);
    const I* to = std::lower_bound(from, indices + k, 8 * end);
    std::memset(out + first, 0, end - first);
    PAROPT_DISPATCH_AVX2(set_ones(from, static_cast<std::size_t>(to - from), out));
  });
}

template <class U, class I>
std::size_t write_raw(const I* indices, std::size_t k, std::uint8_t* out) {
  parallel_ranges(k, kBlock, k, [&](std::size_t first, std::size_t end) {
    std::uint8_t* to = out + first * sizeof(U);
    for (const I *at = indices + first, *stop = indices + end; at < stop; ++at, to += sizeof(U)) {
      store(to, static_cast<U>(*at));
    }
  });
  return k * sizeof(U);
}

template <class U, class I>
void walk_words(const std::uint8_t* data, std::uint64_t n, std::size_t first, std::size_t k,
                I* out) {
  std::uint64_t start = first == 0 ? 0 : std::uint64_t{load<U>(data + (first - 1) * sizeof(U))} + 1;
  for (; first < k; first += kBlock) {
    const std::size_t count = std::min(kBlock, k - first);
    U words[kBlock];
    std::memcpy(words, data + first * sizeof(U), count * sizeof(U));
    if (words[0] < start || !PAROPT_DISPATCH_AVX2(ascending(words, count))) {
      fail_to_ascend(first / kBlock);
    }
    start = std::uint64_t{words[count - 1]} + 1;
    if (words[count - 1] >= n) {
      throw FormatError("indices must be below n = " + std::to_string(n) + ", got " +
                        std::to_string(start - 1));
    }
    if (out != nullptr) std::copy_n(words, count, out + first);
  }
}

template <class U, class I>
void walk_raw(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k, I* out) {
  if (size != k * sizeof(U)) {
    throw FormatError("raw indices must take " + std::to_string(k * sizeof(U)) + " bytes, got " +
                      std::to_string(size));
  }
  parallel_ranges(k, kBlock, 2 * k, [=](std::size_t first, std::size_t end) {
    walk_words<U>(data, n, first, end, out);
  });
}

void check_full(std::size_t size, std::uint64_t n, std::size_t k) {
  if (size != 0 || k != n) {
    throw FormatError("full indices must take 0 bytes for all " + std::to_string(n) +
                      " entries, got " + std::to_string(size) + " bytes for " + std::to_string(k));
  }
}

template <class I>
void walk_full(std::size_t size, std::uint64_t n, std::size_t k, I* out) {
  check_full(size, n, k);
  if (out == nullptr) return;
  parallel_ranges(k, kBlock, k, [=](std::size_t first, std::size_t end) {
    for (std::size_t i = first; i < end; ++i) out[i] = static_cast<I>(i);
  });
}

template <class I>
void walk(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k, Codec codec,
          I* out) {
  switch (codec) {
    case Codec::rice:
      return walk_split<true, I>(data, size, n, k, out);
    case Codec::elias_fano:
      return walk_split<false, I>(data, size, n, k, out);
    case Codec::packed:
      return decode_packed(data, size, n, k, out);
    case Codec::bitmap:
      return walk_bitmap<I>(data, size, n, k, out);
    case Codec::raw:
      if (n <= std::uint64_t{1} << 32) return walk_raw<std::uint32_t, I>(data, size, n, k, out);
      return walk_raw<std::uint64_t, I>(data, size, n, k, out);
    case Codec::full:
      return walk_full<I>(size, n, k, out);
  }
}

}  // namespace

template <class I>
Codec choose_codec(const I* indices, std::size_t k, std::uint64_t n) {
  // If rice is shortest even in its worst case, its exact size is not needed.
  const Codec sure = shortest_codec(n, k, max_encoded_bytes(n, k, Codec::rice));
  if (sure == Codec::rice || sure == Codec::full) return sure;
  check_indices(indices, k, n);
  return shortest_codec(n, k, rice_bytes(indices, k));
}

template <class I>
std::uint64_t needed_bytes(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                           std::uint64_t room) {
  const std::uint64_t most = max_encoded_bytes(n, k, codec);
  if (codec != Codec::rice || room >= most) return most;
  check_indices(indices, k, n);
  return rice_bytes(indices, k);
}

template <class I>
std::size_t encode_indices(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                           std::uint8_t* out) {
  if (codec == Codec::full && k != n) {
    throw std::invalid_argument("codec full must have all " + std::to_string(n) + " entries, got " +
                                std::to_string(k));
  }
  if (codec == Codec::rice) return encode_split<true>(indices, k, n, out);
  if (codec == Codec::elias_fano) return encode_split<false>(indices, k, n, out);
  if (codec == Codec::packed) {
    const std::size_t size = encode_packed(indices, k, n, out);
    if (size == 0) check_indices(indices, k, n);
    return size;
  }
  if (indices != nullptr) check_indices(indices, k, n);
  if (codec == Codec::full) return 0;
  if (codec == Codec::raw) {
    return n <= std::uint64_t{1} << 32 ? write_raw<std::uint32_t>(indices, k, out)
                                       : write_raw<std::uint64_t>(indices, k, out);
  }
  const std::size_t size = (n + 7) / 8;
  write_bitmap(indices, k, size, out);
  return size;
}

template <class I>
void decode_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                    Codec codec, I* out) {
  walk(data, size, n, k, codec, out);
}

void validate_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                      Codec codec) {
  if (codec == Codec::bitmap) return check_bitmap(data, size, n, k);
  if (codec == Codec::full) return check_full(size, n, k);
  if (n <= std::uint64_t{1} << 32) return walk<std::uint32_t>(data, size, n, k, codec, nullptr);
  walk<std::uint64_t>(data, size, n, k, codec, nullptr);
}

IndexReader::IndexReader(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                         Codec codec)
    : data_(data), size_(size), k_(k), codec_(codec) {
  if (codec == Codec::rice && try_rice(n)) return;
  validate_indices(data, size, n, k, codec);  // which also names what is wrong with rice
  if (codec == Codec::bitmap) {
    for (std::size_t at = 0, first = 0; at < size; at += kBitmapPiece) {
      const auto ones =
          PAROPT_DISPATCH_AVX2(count_ones(data + at, std::min(kBitmapPiece, size - at)));
      if (ones > 0) pieces_.push_back({8 * at, first, at});
      first += ones;
    }
    return;
  }
  if (codec != Codec::full) listed_.resize(k), walk(data, size, n, k, codec, listed_.data());
  for (std::size_t first = 0; first < k; first += kBlock) {
    pieces_.push_back({listed_.empty() ? first : listed_[first], first, 0});
  }
}

// The gaps of a block can be summed without decoding them: the zeros of the unary stream are the
// sum of their quotients.
bool IndexReader::try_rice(std::uint64_t n) {
  std::size_t at = ceil_div(k_, kBlock) * kEntry;
  if (size_ < at) return false;
  pieces_.reserve(at / kEntry);
  for (std::uint64_t b = 0, start = 0; b * kBlock < k_; ++b) {
    const Block block = read_entry(data_, b, k_);
    if (size_ - at < block.low_bytes + block.unary_bytes) return false;
    const Padded padded(data_ + at, size_ - at, block);
    const std::uint8_t* const unary = padded.lows + block.low_bytes;
    const std::size_t ones = PAROPT_DISPATCH_AVX2(count_ones(unary, block.unary_bytes));
    check_streams(padded.lows, block, b, ones == block.count);
    pieces_.push_back({start, b * kBlock, at});
    const std::uint64_t last = block.unary_bytes - 1, bits = 8 * last + bit_width(unary[last]);
    start += ones + ((bits - ones) << block.low_bits) +
             PAROPT_DISPATCH_AVX2(sum_lows(padded.lows, ones, block.low_bits));
    if (start > n) return false;
    at += block.low_bytes + block.unary_bytes;
  }
  return at == size_;
}

std::size_t IndexReader::piece_at(std::uint64_t position) const {
  const auto after = std::partition_point(pieces_.begin(), pieces_.end(),
                                          [=](const Piece& one) { return one.start <= position; });
  return std::max<std::size_t>(1, after - pieces_.begin()) - 1;
}

template <class I>
std::pair<std::size_t, std::size_t> IndexReader::read(std::size_t piece, I* out) const {
  if (piece >= pieces_.size()) return {k_, 0};
  const auto [start, first, at] = pieces_[piece];
  const std::size_t count = (piece + 1 < pieces_.size() ? pieces_[piece + 1].first : k_) - first;
  if (codec_ == Codec::rice) {
    const Block block = read_entry(data_, piece, k_);
    const Padded padded(data_ + at, size_ - at, block);
    PAROPT_DISPATCH_AVX2(decode_block<true>(padded.lows, padded.lows + block.low_bytes,
                                            block.unary_bytes, count, start, block.low_bits, out));
  } else if (codec_ == Codec::bitmap) {
    list_bitmap(data_, at, std::min(size_, at + kBitmapPiece), out);
  } else if (codec_ == Codec::full) {
    std::iota(out, out + count, static_cast<I>(first));
  } else {
    std::copy_n(listed_.data() + first, count, out);
  }
  return {first, count};
}

template std::pair<std::size_t, std::size_t> IndexReader::read(std::size_t, std::uint32_t*) const;
template std::pair<std::size_t, std::size_t> IndexReader::read(std::size_t, std::uint64_t*) const;

namespace {

// Decode the values block by block and pass them to add(values, first, count).
template <class T, class Add>
void for_each_block(ValueType type, const std::uint8_t* values, std::size_t k, std::size_t work,
                    Add add) {
  parallel_ranges(k, kBlock, work, [&](std::size_t first, std::size_t end) {
    for (; first < end; first += kBlock) {
      T decoded[kBlock];
      const std::size_t count = std::min(kBlock, k - first);
      if constexpr (sizeof(T) == 8) {
        std::memcpy(decoded, values + first * sizeof(T), count * sizeof(T));
      } else {
        dequantize(type, values, k, first, count, decoded);
      }
      add(decoded, first, count);
    }
  });
}

template <class I, class T>
void scatter_decoded(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                     Codec codec, ValueType type, const std::uint8_t* values, T scale, T* dense) {
  thread_local Workspace workspace;
  I* indices = reinterpret_cast<I*>(workspace.room(k * sizeof(I)));
  decode_indices(data, size, n, k, codec, indices);
  for_each_block<T>(type, values, k, std::min(n, kScatterWork * k),
                    [=](const T* decoded, std::size_t first, std::size_t count) {
                      PAROPT_DISPATCH_AVX2(
                          scatter_block(dense, indices + first, decoded, count, k - first, scale));
                    });
}

}  // namespace

template <class T>
void decode_scatter_add(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                        Codec codec, ValueType type, const std::uint8_t* values, T scale,
                        T* dense) {
  if (codec == Codec::full) {
    check_full(size, n, k);
    for_each_block<T>(type, values, k, k,
                      [=](const T* decoded, std::size_t first, std::size_t count) {
                        PAROPT_DISPATCH_AVX2(add_block(dense + first, decoded, count, scale));
                      });
  } else if (n <= std::uint64_t{1} << 32) {
    scatter_decoded<std::uint32_t>(data, size, n, k, codec, type, values, scale, dense);
  } else {
    scatter_decoded<std::uint64_t>(data, size, n, k, codec, type, values, scale, dense);
  }
}

template std::uint64_t needed_bytes(const std::uint32_t*, std::size_t, std::uint64_t, Codec,
                                    std::uint64_t);
template std::uint64_t needed_bytes(const std::uint64_t*, std::size_t, std::uint64_t, Codec,
                                    std::uint64_t);
template Codec choose_codec(const std::uint32_t*, std::size_t, std::uint64_t);
template Codec choose_codec(const std::uint64_t*, std::size_t, std::uint64_t);
template std::size_t encode_indices(const std::uint32_t*, std::size_t, std::uint64_t, Codec,
                                    std::uint8_t*);
template std::size_t encode_indices(const std::uint64_t*, std::size_t, std::uint64_t, Codec,
                                    std::uint8_t*);
template void decode_indices(const std::uint8_t*, std::size_t, std::uint64_t, std::size_t, Codec,
                             std::uint32_t*);
template void decode_indices(const std::uint8_t*, std::size_t, std::uint64_t, std::size_t, Codec,
                             std::uint64_t*);
template void decode_scatter_add(const std::uint8_t*, std::size_t, std::uint64_t, std::size_t,
                                 Codec, ValueType, const std::uint8_t*, float, float*);
template void decode_scatter_add(const std::uint8_t*, std::size_t, std::uint64_t, std::size_t,
                                 Codec, ValueType, const std::uint8_t*, double, double*);

}  // namespace paropt
