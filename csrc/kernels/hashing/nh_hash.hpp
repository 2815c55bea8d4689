// The universal hash NH of J. Black et al., "UMAC: fast and secure message authentication", CRYPTO
// 1999. Two different chunks have the same pair of sums for at most one in 2^64 keys.
#pragma once

#include <cstddef>
#include <cstdint>

namespace paropt {

constexpr std::size_t kNhChunkBytes = 4096;
constexpr std::size_t kNhKeyBytes = 2 * kNhChunkBytes;  // a chunk's length for each sum

// Write two sums for each chunk. Neither the data nor the key need be aligned.
void nh_hash(const std::uint8_t* data, std::size_t chunks, const std::uint8_t* key,
             std::uint64_t* sums);

}  // namespace paropt
