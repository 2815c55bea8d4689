// Low-rank plus Top-k: the five calls of a step on one chunk of a gradient.
//
// paropt_hpc/exchange/low_rank has the method, and in codec.py the reference implementation. The
// caller owns all state, which a table of matrices describes. No size depends on a value, and
// bands of kSegment rows are independent tasks, so the same calls suit a GPU. T is float, Float16
// or BFloat16. No result depends on the number of threads or on the instruction set.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "kernels/topk/block_sync.hpp"
#include "low_rank_format.hpp"

namespace paropt::low_rank {

struct Matrix {
  Side rows, columns;
  float *level, *usable, *holding, *low, *high, *last;  // one number each
  std::size_t first_entry = 0, first_coefficient = 0, first_flag = 0, first_block = 0;
  std::size_t chunk_entries = 0;  // of all matrices that share the threads with this one

  std::size_t entries() const { return rows.n * columns.n; }
  std::size_t coefficients() const { return columns.rank * rows.n + rows.rank * columns.n; }
  std::size_t flags() const { return rows.n + columns.n + 1 + kRangeFlags; }
};

// The vectors that a message sums over the ranks, in its order.
enum Stream { kSmall, kCoefficients, kFlags, kResidual, kStreams };

struct Chunk {
  // Places the matrices in the streams; the caller then sets the pointers below.
  Chunk(std::vector<Matrix> matrices, std::vector<std::size_t> small);

  std::vector<Matrix> matrices;
  std::vector<std::size_t> small;  // the lengths of the parameters that are in no matrix
  std::array<std::size_t, kStreams> lengths{}, records{};
  std::array<float*, kStreams> values{};
  float* summed = nullptr;  // the coefficients of all ranks, from decode to update_subspace
  float* held = nullptr;    // what has arrived for unused matrices; null to deliver it at once
};

// The entries of each matrix, and then those of each small parameter.
template <class T>
using Gradient = std::vector<T*>;

// A message is a sequence of shards, and shard i has the records bounds[s][i] to bounds[s][i + 1]
// of each stream s. It has all records of a stream or none.
class Format {
 public:
  using Bounds = std::array<std::vector<std::size_t>, kStreams>;

  // Throws std::invalid_argument for other bounds. The chunk must outlive the format.
  Format(const Chunk& chunk, Bounds bounds, BlockCode code);

  std::size_t shards() const { return bounds[0].size() - 1; }
  bool has(Stream stream) const { return bounds[stream].back() == chunk.records[stream]; }
  std::size_t bytes() const { return starts_.back(); }
  std::size_t start(std::size_t shard) const { return starts_[shard * kStreams]; }
  std::size_t bytes(std::size_t shard) const { return start(shard + 1) - start(shard); }
  std::size_t offset(Stream stream, std::size_t record) const;  // in the message

  const Chunk& chunk;
  const Bounds bounds;
  const BlockCode code;

 private:
  std::size_t bytes_before(Stream stream, std::size_t record) const;  // within the stream

  std::vector<std::size_t> block_offsets_, starts_;
};

// Messages whose sum is that of all ranks. The bytes may be hostile: a call that reads an invalid
// block record throws FormatError.
struct Messages {
  const Format* format;
  BlockMessages bytes;
};

// Add a gradient to the streams: its projections to the coefficients, the rest to the residual.
template <class T>
void project(const Chunk& chunk, const Gradient<T>& gradient);

// Move what the shards can hold out of the streams, into the message at `out`; skip the owned one.
void pack(const Format& format, std::optional<std::size_t> owned, std::uint8_t* out);

// At the owner of a shard: add that shard of the other ranks to the streams, and pack it.
void combine(const Format& format, std::size_t shard, const BlockMessages& arrived,
             std::uint8_t* out);

// Overwrite the gradient with the mean, and move the patterns towards it at a rate. The Top-k
// entries are those of `current` if it has any, else those of `late`, from the step before.
// Returns false, and changes nothing, if the checksums of the ranks differ.
template <class T>
bool decode(const Messages& current, const Messages& late, std::size_t ranks, float rate,
            const Gradient<T>& gradient);

// After decode, take a step of subspace iteration: with the mean, or with its low-rank component
// if `mean` is empty.
template <class T>
void update_subspace(const Chunk& chunk, float rate, const Gradient<T>& mean);

// For decode: write the sum of a stream other than the residual.
void sum_stream(const Messages& messages, Stream stream, float* out);

}  // namespace paropt::low_rank
