#include "block_sync.hpp"

#include <algorithm>
#include <atomic>
#include <type_traits>

#include "base/parallel.hpp"
#include "kernels/quantization/quantize.hpp"

namespace paropt {

// Arrays for a block have room for a vector that is stored at their last entry.
constexpr std::size_t kPaddedBlock = kSyncBlock + 64;

// The layout of the record of a block of n entries.
struct BlockRecord {
  std::size_t n, k;
  ValueType type;
  unsigned low_bits = 0;
  std::size_t low_bytes = 0, high_bytes = 0, bytes;

  BlockRecord(std::size_t length, BlockCode code)
      : n(length), k(code.entries(length)), type(code.type) {
    if (0 < k && k < n) {
      low_bits = bit_width(n / k) - 1;
      low_bytes = ceil_div(k * low_bits, 8);
      high_bytes = ceil_div(k + ((n - 1) >> low_bits), 8);
    }
    bytes = low_bytes + high_bytes + value_bytes(type, k);
  }
};

}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/nontemporal_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/topk/block_record_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/count_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/topk/block_topk_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/topk/block_prefetch_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/common/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/topk/block_sync_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

constexpr std::size_t kMinBlocksPerThread = 16;

struct Block {
  std::size_t number, first, offset;  // its first entry, and the first byte of its record
  const BlockRecord& record;
};

// Call `visit` for all blocks; return whether all calls return true. Each thread has a copy of it.
template <class Visit>
bool all_blocks(std::size_t n, BlockCode code, const Visit& visit) {
  const BlockRecord whole(kSyncBlock, code), last(n % kSyncBlock, code);
  const std::size_t blocks = ceil_div(n, kSyncBlock);
  const std::size_t threads = threads_for(blocks, kMinBlocksPerThread);
  std::atomic<bool> all{true};
  parallel_shares(blocks, 1, threads, [&](std::size_t first, std::size_t end) {
    Visit own = visit;
    for (std::size_t b = first; b < end; ++b) {
      const Block block = {b, b * kSyncBlock, b * whole.bytes, b < n / kSyncBlock ? whole : last};
      if (!own(block)) all = false;
    }
#if PAROPT_X86
    _mm_sfence();  // for the snapshot, which bypasses the caches
#endif
  });
  return all;
}

void require_valid(bool valid) {
  if (!valid) throw FormatError("the positions of a block must ascend and lie within it");
}

}  // namespace

std::size_t BlockCode::entries(std::size_t n) const { return ceil_div(n * kept, kSyncBlock); }

std::size_t BlockCode::bytes(std::size_t n) const {
  return n / kSyncBlock * BlockRecord(kSyncBlock, *this).bytes +
         BlockRecord(n % kSyncBlock, *this).bytes;
}

template <class T>
bool block_select(const SyncArrays<T>& arrays, float ahead, BlockCode code, std::uint64_t seed,
                  std::uint8_t* out) {
  return all_blocks(arrays.n, code, [&, guess = std::int32_t{0}](const Block& block) mutable {
    return PAROPT_DISPATCH(select_block(arrays, block.first, ahead, block.record,
                                        seed + block.number, guess, out + block.offset));
  });
}

template <class T>
void block_apply(const SyncArrays<T>& arrays, const BlockMessages& messages, BlockCode code,
                 const OuterRates& rates) {
  require_valid(all_blocks(arrays.n, code, [&](const Block& block) {
    return PAROPT_DISPATCH(
        apply_block(arrays, block.first, messages, block.offset, block.record, rates));
  }));
}

void block_add(float* dense, std::size_t n, const BlockMessages& messages, BlockCode code) {
  require_valid(all_blocks(n, code, [&](const Block& block) {
    return PAROPT_DISPATCH(add_block(dense + block.first, messages, block.offset, block.record));
  }));
}

void select_blocks(float* residual, std::size_t n, BlockCode code, std::uint8_t* out) {
  const SyncArrays<float> arrays = {nullptr, nullptr, nullptr, residual, nullptr, n};
  thread_local std::int32_t guess = 0;  // the last call has mostly had the blocks before these
  for (std::size_t first = 0; first < n; first += kSyncBlock) {
    const BlockRecord record(std::min(kSyncBlock, n - first), code);
    PAROPT_DISPATCH(select_block(arrays, first, 0, record, 0, guess, out));
    out += record.bytes;
  }
}

void sum_block(const BlockMessages& messages, std::size_t offset, std::size_t n, BlockCode code,
               float* sum) {
  require_valid(PAROPT_DISPATCH(sum_records(messages, offset, BlockRecord(n, code), sum)));
}

void block_pack(const std::uint16_t* positions, float* values, std::size_t n, BlockCode code,
                std::uint64_t seed, std::uint8_t* out) {
  const bool valid = all_blocks(n, code, [&](const Block& block) {
    const std::size_t at = block.number * code.kept;
    if (!PAROPT_DISPATCH(ascend(positions + at, block.record))) return false;
    PAROPT_DISPATCH(write_record(block.record, positions + at, values + at, seed + block.number,
                                 out + block.offset));
    return true;
  });
  if (!valid) throw std::invalid_argument("the positions of a block must ascend and lie within it");
}

void block_unpack(const std::uint8_t* message, std::size_t n, BlockCode code,
                  std::uint16_t* positions, float* values) {
  require_valid(all_blocks(n, code, [&](const Block& block) {
    const std::size_t at = block.number * code.kept;
    std::uint16_t found[kPaddedBlock];
    if (!PAROPT_DISPATCH(read_record(block.record, message + block.offset, found, values + at))) {
      return false;
    }
    std::copy_n(found, block.record.k, positions + at);
    return true;
  }));
}

#define PAROPT_INSTANTIATE(T)                                                       \
  template bool block_select(const SyncArrays<T>&, float, BlockCode, std::uint64_t, \
                             std::uint8_t*);                                        \
  template void block_apply(const SyncArrays<T>&, const BlockMessages&, BlockCode,  \
                            const OuterRates&);
PAROPT_INSTANTIATE(float)
PAROPT_INSTANTIATE(Float16)
PAROPT_INSTANTIATE(BFloat16)

}  // namespace paropt
