// The index codec `packed`, for index_codec.cpp, whose contracts hold here. The gaps of a block are
// stored with as many bits as the largest one needs: D. Lemire and L. Boytsov, "Decoding billions
// of integers per second through vectorization", Softw. Pract. Exp. 45(1), 2015.
#pragma once

#include <cstddef>
#include <cstdint>

namespace paropt {

// Returns 0 unless the indices are strictly ascending and below n.
template <class I>
std::size_t encode_packed(const I* indices, std::size_t k, std::uint64_t n, std::uint8_t* out);

// Only validates if `out` is null.
template <class I>
void decode_packed(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                   I* out);

}  // namespace paropt
