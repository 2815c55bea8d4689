// The arrays of a model to one vector and back, each way by one kernel, in order on `stream`.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <vector>

namespace paropt::cuda {

// A contiguous array that stands for the entries [begin, end) of the vector. One without data is
// packed as zeros, and not unpacked.
struct Piece {
  void* data;
  std::size_t begin, end;
  std::size_t type;  // the letter of its NumPy dtype: d, f, e, or E for bfloat16
};

// What a kernel reports of the entries that it writes; either may be null.
struct Findings {
  unsigned* nonfinite;       // a flag, which may be in pinned memory
  unsigned long long* peak;  // is raised to the key of each entry; only by `pack`
};

// The pieces follow one another from entry 0 on, and none is empty or overlaps the vector. T is
// any of their types. `table` is a copy of `pieces` on the GPU.
template <class T>
void pack(const std::vector<Piece>& pieces, const Piece* table, T* vector, Findings findings,
          cudaStream_t stream);

// Rounds to nearest. Of pieces that overlap, such as tied weights, the last one is written last.
template <class T>
void unpack(const std::vector<Piece>& pieces, const Piece* table, T* vector, Findings findings,
            cudaStream_t stream);

}  // namespace paropt::cuda
