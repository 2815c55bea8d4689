// kernels/quantization/delta.hpp for arrays on the GPU: the same results, bit for bit, in order
// on `stream`. A source or a target is one array of n entries, and messages are aligned to 4 bytes.
#pragma once

#include <cuda_runtime.h>

#include "kernels/quantization/delta_format.hpp"

namespace paropt::cuda {

template <class T>
void delta_encode(const T* source, std::size_t n, delta::Encoder<T> encoder, cudaStream_t stream);

template <class T>
void delta_combine(delta::Senders<T> senders, delta::Encoder<T> encoder, cudaStream_t stream);

// `nonfinite` is null, or a flag that is set if the mean has such an entry.
template <class T>
void delta_decode(delta::Senders<T> senders, delta::Squares squares, T* target, std::size_t n,
                  unsigned* nonfinite, cudaStream_t stream);

template <class T>
void delta_apply(const std::uint8_t* message, const std::uint16_t* square, std::size_t rows,
                 T* copy, cudaStream_t stream);

}  // namespace paropt::cuda
