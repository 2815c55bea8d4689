// Encodings of ascending indices, also called positions; for details see
// docs/reference/message-format.md.
//
// rice        Each block of 1024 positions has a parameter l. A gap (position minus the lowest one
//             possible) is split into its low l bits, packed, and a quotient, written in unary to a
//             separate stream. The places of the ones in that stream give the sums of the
//             quotients, so that a decoder only sums the low bits.
// elias_fano  The same, but the distance from the start of the block is split: about half a bit
//             more per position, and a decoder sums nothing.
// packed      The gaps of 128 positions with as many bits as the largest needs; the fastest.
// bitmap      One bit per entry of the vector.
// raw         The positions as integers.
// full        Nothing: all n entries of the vector are present.
//
// All functions are pure and safe to call from several threads. I is std::uint32_t
// (n <= 2^32) or std::uint64_t; n <= kMaxEntries and k <= n everywhere.
#pragma once

#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

#include "kernels/common/message_sizes.hpp"

namespace paropt {

// The codec that takes the fewest bytes for these positions, `full` if k = n. Never elias_fano
// or packed, which are for speed. May throw as encode_indices does.
template <class I>
Codec choose_codec(const I* indices, std::size_t k, std::uint64_t n);

// Bytes that suffice for these positions: max_encoded_bytes, but the exact number if the codec is
// rice and `room` is less than that. May throw as encode_indices does.
template <class I>
std::uint64_t needed_bytes(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                           std::uint64_t room);

// Encode and return the number of bytes written. `out` has needed_bytes. Throws
// std::invalid_argument unless the indices are strictly ascending and below n; `out` may then have
// been written. With full, `indices` may be null.
template <class I>
std::size_t encode_indices(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                           std::uint8_t* out);

// Decode exactly `size` bytes into k indices. The bytes may be hostile: nothing outside them is
// read, and FormatError is thrown unless they encode exactly k ascending indices below n; `out`
// may then have been written.
template <class I>
void decode_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                    Codec codec, I* out);

// Make the checks of decode_indices, but write no indices.
void validate_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                      Codec codec);

// Decodes indices in pieces of at most kIndexBlock, from any position on. The bytes must outlive
// it.
class IndexReader {
 public:
  static constexpr std::size_t kRoom = kIndexBlock + 64;  // for a piece

  IndexReader() = default;
  // Makes the checks of decode_indices.
  IndexReader(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
              Codec codec);

  // The last piece whose predecessors have no index from this position on.
  std::size_t piece_at(std::uint64_t position) const;

  // Returns the number of the first index, and their count, which is 0 only after the last piece.
  template <class I>
  std::pair<std::size_t, std::size_t> read(std::size_t piece, I* out) const;

 private:
  struct Piece {
    std::uint64_t start;  // the lowest position that it may have
    std::size_t first, byte;
  };

  bool try_rice(std::uint64_t n);

  const std::uint8_t* data_;
  std::size_t size_, k_;
  Codec codec_;
  std::vector<Piece> pieces_;
  std::vector<std::uint64_t> listed_;  // for the codecs that choose_codec takes rarely or never
};

// dense[index] += scale * values[j] for the j-th index, after all checks of decode_indices; the
// values are the bytes of k values of a type that decodes to T. The calling thread keeps memory for
// k indices for its next call.
template <class T>
void decode_scatter_add(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                        Codec codec, ValueType type, const std::uint8_t* values, T scale, T* dense);

}  // namespace paropt
