// The two passes of a synchronisation of parameters, block by block.
//
// A block stays in the cache while all its work is done, so each pass moves the arrays through
// memory once. paropt_hpc/kernels/block_sync.py has the formulas, docs/reference/message-format.md
// the bytes. T is float, Float16 or BFloat16. No result depends on the number of threads.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "kernels/common/message_format.hpp"

namespace paropt {

// How blocks are encoded. The size of their records depends on nothing else.
struct BlockCode {
  std::size_t kept;  // entries of a whole block, at most kSyncBlock; shorter ones keep their share
  ValueType type;    // any but float64

  std::size_t entries(std::size_t n) const;  // kept of n entries
  std::size_t bytes(std::size_t n) const;    // of the records of n entries
};

// A T at any address: weights that are mapped from a file may begin at any byte.
template <class T>
struct Unaligned {
  using Value = T;
  std::uint8_t bytes[sizeof(T)];
};

// n entries of a tensor and of its state. No two arrays overlap.
template <class T>
struct SyncArrays {
  Unaligned<T>* params;
  T* snapshot;
  float* common;
  float* residual;
  float* momentum;  // may be null
  std::size_t n;
};

struct OuterRates {
  float share, rate, momentum, ahead;
};

using BlockMessages = std::vector<const std::uint8_t*>;

// Add the change of the parameters to the residual, copy them to the snapshot, and move the largest
// entries of the residual to `out`. With null parameters only the last is done. Returns whether all
// entries are finite; a block with another one gets a record of zeros.
template <class T>
bool block_select(const SyncArrays<T>& arrays, float ahead, BlockCode code, std::uint64_t seed,
                  std::uint8_t* out);

// Move the common parameters by the sum of the messages, and the parameters with them. The bytes
// may be hostile: FormatError is thrown for an invalid record, whose block is left unchanged.
template <class T>
void block_apply(const SyncArrays<T>& arrays, const BlockMessages& messages, BlockCode code,
                 const OuterRates& rates);

// dense += the sum of the messages. Throws as block_apply does.
void block_add(float* dense, std::size_t n, const BlockMessages& messages, BlockCode code);

// For callers that divide the blocks among threads themselves. The first moves the largest entries
// of a residual to `out`. The second writes the sum of the records at `offset` of the messages, for
// a block of n entries, and throws as block_apply does.
void select_blocks(float* residual, std::size_t n, BlockCode code, std::uint8_t* out);
void sum_block(const BlockMessages& messages, std::size_t offset, std::size_t n, BlockCode code,
               float* sum);

// Encode entries that were selected elsewhere, and replace the values by their rounding errors.
// Throws std::invalid_argument unless the positions of each block ascend and lie within it.
void block_pack(const std::uint16_t* positions, float* values, std::size_t n, BlockCode code,
                std::uint64_t seed, std::uint8_t* out);

// Decode code.entries(n) positions within their blocks, and values. Throws as block_apply does.
void block_unpack(const std::uint8_t* message, std::size_t n, BlockCode code,
                  std::uint16_t* positions, float* values);

}  // namespace paropt
