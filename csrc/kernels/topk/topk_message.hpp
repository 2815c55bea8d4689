// Top-k with quantized values: from a gradient to messages, and from messages to their sum.
//
// paropt_hpc/kernels/topk_message.py is the reference. T is float or double. A message begins with
// the units of its float32 values: the scales of its blocks, or else for doubles one power of two.
//
// Both kernels take a table of disjoint ranges, which all threads share. Neither lists all entries
// of a message, so that a dense warm-up takes little more memory than its messages.
#pragma once

#include "kernels/sparse_allreduce/message.hpp"
#include "kernels/topk/topk.hpp"
#include "topk_scales.hpp"

namespace paropt {

struct TopKRule {
  double density;    // in (0, 1]
  double overshoot;  // the factor on the selected entries; 1 with scales
  ValueType type;    // neither float32 nor float64
  double push;       // the share of the threshold that is added to their magnitudes
  double weight;     // of the present gradient in the mean squares
};

// A part of a vector that has a message of its own. Without scales it counts as one block.
struct TopKRange {
  std::size_t n;
  // Null, or the positions in the vector where its blocks begin and the last one ends. They include
  // every multiple of kScaleBlock from the first.
  const std::uint64_t* borders = nullptr;
  std::size_t blocks = 1;

  // Returns the position after a block.
  std::size_t end_of(std::size_t block) const {
    return borders ? borders[block + 1] - *borders : n;
  }
  // Returns the block of a position. There is a search only if arrays end within the range.
  std::size_t block_at(std::size_t at) const {
    if (!borders) return 0;
    const std::uint64_t* const least = borders + at / kScaleBlock + 1;
    const std::size_t cuts = blocks - ceil_div(n, kScaleBlock);
    return std::upper_bound(least, least + cuts, *borders + at) - borders - 1;
  }

  // Returns the bytes before the header of a message.
  template <class T>
  std::size_t unit_bytes() const {
    return borders ? scales_bytes(blocks) : sizeof(T) / 8 * 8;
  }
  // Returns what a value of 1 stands for in a block.
  template <class T>
  T unit(const std::uint8_t* message, std::size_t block) const {
    if (borders) return scale_of<T>(load<std::uint16_t>(message + 8 + 2 * block));
    return sizeof(T) == 8 ? load<T>(message) : 1;
  }
  // Returns the sum of the codes of the scales, each times its number.
  std::uint64_t scales_checksum(const std::uint8_t* message) const {
    std::uint64_t sum = 0;
    for (std::size_t i = 4; i < scales_bytes(blocks) / 2; ++i) {
      sum += (i - 3) * load<std::uint16_t>(message + 2 * i);
    }
    return sum;
  }
};

// All arrays begin with the range.
template <class T>
struct TopKSource {
  TopKRange range;
  Segmented<const T> gradient;
  T* residual;
  double* mean_squares;  // of the blocks, with scales
  std::uint64_t seed;
  Hint* hint;
  std::uint8_t* message;  // has max_topk_bytes
  // Null, or room for the dot products of each scaled block.
  DotProducts* block_dots = nullptr;

  // The results.
  std::size_t bytes = 0;      // of the message
  std::size_t selected = 0;   // its entries
  DotProducts dots = {0, 0};  // with scales
};

std::size_t max_topk_bytes(const TopKRange& range, const TopKRule& rule);

// Add each gradient to its residual, and encode the largest entries of the sum, except zeros. The
// residual keeps the sum less the decoded values, and 0 where that is not finite. Returns how many
// entries of the sums were not finite.
template <class T>
std::size_t encode_topk(std::vector<TopKSource<T>>& sources, const TopKRule& rule);

template <class T>
struct TopKTarget {
  TopKRange range;
  std::vector<MessageBytes> messages;  // at least one
  Segmented<T> dense;
};

// Write the sum of scale * vector over the messages, in their order, or with `adds` add them to one
// plain array. Returns a bound on the magnitudes of these sums. Throws FormatError before anything
// is written.
template <class T>
double decode_topk(const std::vector<TopKTarget<T>>& targets, T scale, bool adds);

}  // namespace paropt
