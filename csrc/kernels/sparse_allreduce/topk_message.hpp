// Top-k with quantized values: from a gradient to a message, and from messages to their sum.
//
// paropt_hpc/kernels/_topk_message.py is the reference. T is float or double. A message of doubles
// begins with a double, the power of two by which its float32 values must be multiplied.
#pragma once

#include "kernels/topk/topk.hpp"
#include "message.hpp"

namespace paropt {

struct TopKRule {
  double density;    // in (0, 1]
  double overshoot;  // the factor on the selected entries
  ValueType type;    // neither float32 nor float64
  std::uint64_t seed;
};

struct TopKMessage {
  std::size_t bytes;
  std::size_t nonfinite;  // entries of gradient + residual
};

// The room that encode_topk needs.
std::size_t max_topk_bytes(std::size_t n, const TopKRule& rule);

// Add the gradient to the residual, and encode the largest entries of the sum, except zeros. The
// residual keeps the sum less the decoded values, and 0 where that is not finite.
template <class T>
TopKMessage encode_topk(Segmented<const T> gradient, T* residual, std::size_t n,
                        const TopKRule& rule, Hint& hint, std::uint8_t* out);

// dense += the vector of a message. Throws FormatError before anything is written.
template <class T>
void add_topk(MessageBytes message, std::size_t n, T* dense);

// dense = the sum of scale * vector over the messages, in their order. Throws as add_topk.
// Returns a bound on its magnitudes.
template <class T>
double sum_topk(const MessageBytes* messages, std::size_t count, std::size_t n, T scale,
                Segmented<T> dense);

}  // namespace paropt
