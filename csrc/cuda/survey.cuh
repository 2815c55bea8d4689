// What the checks of a step ask of a vector, in order on `stream`. T is float or double. Flags and
// samples may be in pinned memory.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

namespace paropt::cuda {

// The first three are keys of T; see base/scalars.hpp.
struct Survey {
  unsigned long long peak;       // of all entries
  unsigned long long high, low;  // of the finite ones above zero, and of those below
  unsigned long long nonzeros;   // among the finite ones
  unsigned long long has_infinity;
};

// Look at the entries at the multiples of `stride`. `found` is null, or zeros on the GPU.
// `nonfinite` is null, or a flag that is set if there is such an entry.
template <class T>
void survey(const T* values, std::size_t n, std::size_t stride, Survey* found, unsigned* nonfinite,
            cudaStream_t stream);

// sample[i] = values[places[i]] for i < count.
template <class T>
void take(const T* values, const std::int64_t* places, std::size_t count, T* sample,
          cudaStream_t stream);

// What paropt_hpc/gossip/tracked/spikes.py does to a gradient. A level is the exponent of the
// lowest power of two above all entries.
struct Guard {
  int highest, level;  // a gradient above the first is halved down to the second
  double stand_in;     // replaces all entries if one is not finite
};

// Apply it, given the key of the largest entry, and copy that key to `seen`. An ordinary gradient
// is not read.
template <class T>
void guard(T* gradient, std::size_t n, Guard rule, const unsigned long long* peak,
           unsigned long long* seen, cudaStream_t stream);

}  // namespace paropt::cuda
