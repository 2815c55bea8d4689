#include "packed_codec.hpp"

#include <algorithm>
#include <string>

#include "base/common.hpp"
#include "base/scratch.hpp"
#include "bit_packing.hpp"
#include "index_ranges.hpp"
#include "kernels/common/message_format.hpp"

namespace paropt {

constexpr std::size_t kMaxPackedBytes = kPackedBlock * kMaxLowBits / 8;
constexpr std::size_t kPackSlack = 16;  // what the loops may access past a block

}  // namespace paropt

#define PAROPT_LOOPS "kernels/index_encoding/bit_packing_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/index_encoding/packed_codec_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

std::uint64_t gap_bits(const std::uint8_t* widths, std::size_t first, std::size_t end) {
  std::uint64_t sum = 0;
  for (std::size_t b = first / kPackedBlock; b < end / kPackedBlock; ++b) sum += widths[b];
  const std::size_t rest = end % kPackedBlock;
  return sum * kPackedBlock + (rest == 0 ? 0 : rest * widths[end / kPackedBlock]);
}

void check_directory(const std::uint8_t* data, std::size_t size, std::size_t k) {
  const std::size_t blocks = ceil_div(k, kPackedBlock);
  if (size < blocks) {
    throw FormatError("index stream is truncated: the directory takes " + std::to_string(blocks) +
                      " bytes, got " + std::to_string(size));
  }
  for (std::size_t b = 0; b < blocks; ++b) {
    if (data[b] < 1 || data[b] > kMaxLowBits) {
      throw FormatError("gaps must have 1 to " + std::to_string(kMaxLowBits) + " bits, got " +
                        std::to_string(data[b]) + " in block " + std::to_string(b));
    }
  }
  const std::uint64_t bits = gap_bits(data, 0, k);
  if (const std::uint64_t expected = blocks + (bits + 7) / 8; size != expected) {
    throw FormatError("packed indices must take " + std::to_string(expected) + " bytes, got " +
                      std::to_string(size));
  }
  if (bits % 8 != 0 && data[size - 1] >> bits % 8 != 0) {
    throw FormatError("spare bits after the gaps must be zero");
  }
}

}  // namespace

// At worst one gap spans its block, and the logarithm being concave, all blocks span as much.
template <class I>
std::size_t encode_packed(const I* indices, std::size_t k, std::uint64_t n, std::uint8_t* out) {
  const std::size_t head = ceil_div(k, kPackedBlock);
  const auto range = [=](std::size_t first, std::size_t end, auto& sum_before) {
    const Scratch<std::uint8_t> own(ceil_div(end - first, kPackedBlock) * kMaxPackedBytes);
    const std::size_t bytes = PAROPT_DISPATCH_AVX2(pack_blocks(indices, first, end, n, out, own));
    if (bytes == 0) throw std::invalid_argument("indices must ascend");
    std::memcpy(out + head + sum_before(bytes), own, bytes);
  };
  auto bytes = try_parallel_scan(k, kPackedBlock, kCodingWork * k, range);
  if (!bytes) bytes = PAROPT_DISPATCH_AVX2(pack_blocks(indices, 0, k, n, out, out + head));
  return *bytes == 0 ? 0 : head + *bytes;
}

template <class I>
void decode_packed(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                   I* out) {
  check_directory(data, size, k);
  const std::size_t head = ceil_div(k, kPackedBlock);
  const auto bytes_of = [=](std::size_t first, std::size_t end) {
    return (gap_bits(data, first, end) + 7) / 8;
  };
  const auto decode = [=](std::size_t first, std::size_t end, std::size_t offset) {
    return PAROPT_DISPATCH_AVX2(unpack_blocks(data, size, head + offset, n, first, end, out));
  };
  if (try_parallel_decode(size - head, n, k, kPackedBlock, out, bytes_of, decode)) return;
  if (const std::uint64_t end = decode(0, k, 0); end > n) {
    throw FormatError("indices must be below n = " + std::to_string(n) + ", got " +
                      std::to_string(end - 1));
  }
}

template std::size_t encode_packed(const std::uint32_t*, std::size_t, std::uint64_t, std::uint8_t*);
template std::size_t encode_packed(const std::uint64_t*, std::size_t, std::uint64_t, std::uint8_t*);
template void decode_packed(const std::uint8_t*, std::size_t, std::uint64_t, std::size_t,
                            std::uint32_t*);
template void decode_packed(const std::uint8_t*, std::size_t, std::uint64_t, std::size_t,
                            std::uint64_t*);

}  // namespace paropt
