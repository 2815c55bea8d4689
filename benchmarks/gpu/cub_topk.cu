// The baseline for Top-k: cub::DeviceTopK by magnitude, and a sort that makes its indices ascend.
// cub_baseline.py compiles it with the headers of PyPI's cuda-cccl.

#include <algorithm>
#include <cstdint>
#include <cub/device/device_radix_sort.cuh>
#include <cub/device/device_topk.cuh>
#include <cuda/iterator>

using Word = std::uint32_t;

// With its sign rotated to the lowest bit, a float orders by magnitude, and loses nothing.
template <int kLeft>
struct Rotate {
  __host__ __device__ Word operator()(Word x) const { return x << kLeft | x >> (32 - kLeft); }
};

// `out` has room for 4 k words, and begins with the values and their indices. With temp = null only
// *temp_bytes is set.
extern "C" int cub_topk(void* temp, std::size_t* temp_bytes, const Word* x, Word n, Word k,
                        Word* out) {
  const auto requirements = cuda::execution::require(cuda::execution::determinism::not_guaranteed,
                                                     cuda::execution::output_ordering::unsorted);
  Word *const values = out + 2 * std::size_t{k}, *const indices = values + k;
  std::size_t to_select = *temp_bytes, to_sort = *temp_bytes;
  int status = cub::DeviceTopK::MaxPairs(
      temp, to_select, cuda::transform_iterator(x, Rotate<1>{}),
      cuda::transform_output_iterator(values, Rotate<31>{}), cuda::counting_iterator<Word>(0),
      indices, n, k, requirements);
  if (status != 0) return status;
  const int bits = 32 - __builtin_clz(n);
  status = cub::DeviceRadixSort::SortPairs(temp, to_sort, indices, out + k, values, out, k, 0, bits);
  *temp_bytes = std::max(to_select, to_sort);
  return status;
}
