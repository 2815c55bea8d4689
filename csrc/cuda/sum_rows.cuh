// The sum of what several ranks have sent for the same entries, in a given order of the ranks.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>

namespace paropt::cuda {

// Of `count` terms, number `own` is the array that gets the result. The others are rows that lie
// `stride` bytes apart. The sum begins with term `first`, and goes on by `step` modulo `count`.
struct Terms {
  const char* rows;
  std::size_t stride;
  unsigned count, own, first, step;
};

// Write the sum over `divisor`, in order on `stream`. 16-bit floats are summed in float and rounded
// once.
template <class T>
void sum_rows(T* own, std::size_t n, Terms terms, unsigned divisor, cudaStream_t stream);

}  // namespace paropt::cuda
