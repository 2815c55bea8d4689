#include "sparse_kernels.hpp"

namespace paropt {

template <class T, class I>
static TypedKernels<T, I> typed() {
  return {choose_codec<I>,
          encode_message<I>,
          decode_message<T, I>,
          decode_add_message<T>,
          decode_sum_messages<T, I>,
          decode_merge_messages<T, I>,
          topk<T, I>,
          peak<T>};
}

const SparseKernels& sparse_kernels() {
  static const SparseKernels table{
      read_header,
      verify_message,
      max_chosen_message_bytes,
      value_bytes,
      quantize,
      {typed<float, std::uint32_t>(), typed<float, std::uint64_t>(), typed<double, std::uint32_t>(),
       typed<double, std::uint64_t>()},
      max_topk_bytes,
      {{encode_topk<float>, decode_topk<float>}, {encode_topk<double>, decode_topk<double>}}};
  return table;
}

}  // namespace paropt
