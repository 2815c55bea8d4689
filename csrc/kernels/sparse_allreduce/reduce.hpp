// Sums of dense and of sparse vectors, in place. T is float or double.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/pieces.hpp"

namespace paropt {

// out[i] += in[i] for i < n. The arrays do not overlap, or are the same. The result does not depend
// on the number of threads.
template <class T>
void add(T* out, const T* in, std::size_t n);

// out[i] *= factor for i < n.
template <class T>
void scale(T* out, T factor, std::size_t n);

// dense[indices[i]] += scale * values[i] for i < k, in this order; an index may occur repeatedly.
// The product is rounded before it is added. I is std::uint32_t or std::uint64_t. Throws
// std::invalid_argument, before anything is written, when an index is not below n.
template <class T, class I>
void scatter_add(T* dense, std::size_t n, const I* indices, const T* values, std::size_t k,
                 T scale);

// A sparse vector: its entries by strictly ascending index. I is std::uint32_t or std::uint64_t.
template <class T, class I>
struct Sparse {
  const I* indices;
  const T* values;
  std::size_t k;
};

// dense = scale * (sum of the vectors), overwriting dense. The result is the same, bit for bit, as
// that of scatter_add for one vector after the other on zeros. dense is written once, block by
// block; the stores bypass the caches if it is long. Throws std::invalid_argument, before anything
// is written, unless the indices of each vector are strictly ascending and below n. The finished
// sums are multiplied by `after`, which is positive, in the same pass. A decoder's indices
// `are_checked`.
template <class T, class I>
void scatter_sum(Segmented<T> dense, std::size_t n, const Sparse<T, I>* vectors, std::size_t count,
                 T scale, T after = 1, bool are_checked = false);

// Write the non-zero entries of that sum, with scale 1, by ascending index; return their number.
// `indices` and `values` have room for the entries of all vectors and overlap none of them. The
// time depends on the number of blocks that have entries, not on n. Throws as scatter_sum.
template <class T, class I>
std::size_t merge_sum(std::size_t n, const Sparse<T, I>* vectors, std::size_t count, I* indices,
                      T* values);

// The largest magnitude, which is infinite for a NaN.
template <class T>
double peak(const T* values, std::size_t n);

// Of the entries in [first, end) at multiples of `stride`: 2 if a magnitude reaches the limit, else
// 1 if there is a NaN, else 0.
template <class T>
int worst_entry(const Pieces& vector, std::size_t first, std::size_t end, std::size_t stride,
                double limit);

// The sum in any order: a plain read at memory speed, as a baseline for benchmarks.
float read_all(const float* in, std::size_t n);

}  // namespace paropt
