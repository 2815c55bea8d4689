// index_codec.hpp for arrays on the GPU, with the same encoded bytes. Encoded bytes and workspaces
// are aligned to 8 bytes. Decoders take k up to 2^34. All functions run in order on a stream and
// return at once, except where a comment says that they wait.
#pragma once

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>

#include "kernels/index_encoding/index_codec.hpp"

namespace paropt::cuda {

// Bytes of workspace for each of the functions below; for bitmaps it depends on n as well.
std::size_t codec_workspace(std::uint64_t n, std::size_t k, Codec codec);

// Plan a rice encoding of the indices; rice_bytes then waits for the exact number of its bytes, and
// throws std::invalid_argument unless the indices are strictly ascending and below n.
template <class I>
void plan_rice(const I* indices, std::size_t k, std::uint64_t n, void* workspace,
               cudaStream_t stream);
std::uint64_t rice_bytes(const void* workspace, cudaStream_t stream);

// Encode with any codec but full; encoded_bytes then waits for the number of bytes, and throws
// std::invalid_argument unless the indices were strictly ascending and below n.
template <class I>
void encode_indices(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                    std::uint8_t* out, void* workspace, cudaStream_t stream);
std::uint64_t encoded_bytes(const void* workspace, cudaStream_t stream);

// Decode exactly `size` bytes into k indices. The bytes may be hostile: check_decoded waits and
// throws FormatError unless they encode exactly k ascending indices below n; nothing has been
// written then.
template <class I>
void decode_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                    Codec codec, I* out, void* workspace, cudaStream_t stream);
void check_decoded(const void* workspace, cudaStream_t stream);

// Make the checks of decode_indices, but write no indices.
void validate_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                      Codec codec, void* workspace, cudaStream_t stream);

}  // namespace paropt::cuda
