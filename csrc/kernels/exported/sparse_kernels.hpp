// The kernels of the sparse all-reduce, as a table that the module _native hands to _mpi.
//
// So the kernels are compiled once, and both modules share their threads and instruction set. Each
// module has its own FormatError, so _mpi catches those of the kernels as std::runtime_error.
#pragma once

#include <tuple>

#include "kernels/quantization/quantize.hpp"
#include "kernels/sparse_allreduce/message.hpp"
#include "kernels/sparse_allreduce/reduce.hpp"
#include "kernels/topk/topk.hpp"
#include "kernels/topk/topk_message.hpp"

namespace paropt {

template <class T, class I>
struct TypedKernels {
  decltype(&paropt::choose_codec<I>) choose_codec;
  decltype(&encode_message<I>) encode;
  decltype(&decode_message<T, I>) decode;
  decltype(&decode_add_message<T>) decode_add;
  decltype(&decode_sum_messages<T, I>) decode_sum;
  decltype(&decode_merge_messages<T, I>) decode_merge;
  decltype(&paropt::topk<T, I>) topk;
  decltype(&paropt::peak<T>) peak;
};

template <class T>
struct TopKKernels {
  decltype(&encode_topk<T>) encode;
  decltype(&decode_topk<T>) decode;
};

struct SparseKernels {
  decltype(&paropt::read_header) read_header;
  decltype(&verify_message) verify;
  decltype(&max_chosen_message_bytes) max_bytes;
  decltype(&paropt::value_bytes) value_bytes;
  decltype(&paropt::quantize) quantize;
  std::tuple<TypedKernels<float, std::uint32_t>, TypedKernels<float, std::uint64_t>,
             TypedKernels<double, std::uint32_t>, TypedKernels<double, std::uint64_t>>
      typed;
  decltype(&paropt::max_topk_bytes) max_topk_bytes;
  std::tuple<TopKKernels<float>, TopKKernels<double>> top_k;
};

constexpr char kSparseKernelsName[] = "paropt_hpc._native.sparse_kernels";  // of the capsule

const SparseKernels& sparse_kernels();

}  // namespace paropt
