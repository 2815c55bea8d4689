// The arrays of a model to one vector and back, each way by one kernel, in order on `stream`.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <vector>

namespace paropt::cuda {

// A contiguous array that stands for the entries [begin, end) of the vector.
struct Piece {
  void* data;
  std::size_t begin, end;
  char type;  // the letter of its NumPy dtype: d, f, e, or E for bfloat16
};

// The pieces follow one another from entry 0 on, and none is empty or overlaps the vector. T is
// any of their types. The workspace has room for a copy of `pieces`.
template <class T>
void pack(const std::vector<Piece>& pieces, T* vector, void* workspace, cudaStream_t stream);

// Rounds to nearest. Of pieces that overlap, such as tied weights, the last one is written last.
template <class T>
void unpack(const std::vector<Piece>& pieces, T* vector, void* workspace, cudaStream_t stream);

}  // namespace paropt::cuda
