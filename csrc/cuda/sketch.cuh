// Signed sums of all entries of many arrays, by two kernels; `kernels/sketch.py` has the reference.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <vector>

namespace paropt::cuda {

// An array is cut into chunks, which are added in their order. The second half of that sum is then
// subtracted from the first, until `count` entries are left.
struct Fold {
  std::size_t first, size;    // of the array in the vector
  std::size_t chunk, length;  // of its sum in the scratch memory; `count` times a power of two
  std::size_t place, count;   // of its results
};

// The folds have ascending places, and their chunks follow one another from entry 0 on. Other
// entries of `results` stay. `table` is a copy of `folds` on the GPU.
template <class T>
void fold(const std::vector<Fold>& folds, const Fold* table, const T* vector, T* scratch,
          T* results, cudaStream_t stream);

}  // namespace paropt::cuda
