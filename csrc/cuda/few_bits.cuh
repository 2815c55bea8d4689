// kernels/quantization/few_bits.hpp for arrays on the GPU: the same results, bit for bit, in order
// on `stream`. The gradient has at least one piece of type T, and messages are aligned to 4 bytes.
#pragma once

#include <cuda_runtime.h>

#include "kernels/quantization/few_bits.hpp"

namespace paropt::cuda {

template <class T>
void few_bits_encode(const few_bits::Pieces& gradient, std::uint16_t* residual,
                     const std::uint16_t* square, int bits, std::uint8_t* out, cudaStream_t stream);

void few_bits_combine(few_bits::Messages messages, std::uint16_t* residual,
                      const std::uint16_t* square, std::size_t rows, int bits, std::uint8_t* out,
                      cudaStream_t stream);

// `nonfinite` is null, or a flag that is set if a block of the mean begins with such an entry.
template <class T>
void few_bits_decode(few_bits::Messages messages, std::uint16_t* square, int bits,
                     few_bits::Update update, const few_bits::Pieces& gradient, unsigned* nonfinite,
                     cudaStream_t stream);

}  // namespace paropt::cuda
