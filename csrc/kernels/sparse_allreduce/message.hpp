// Messages: a sparse vector as bytes, with a header, indices and plain or quantised values.
//
// docs/reference/message-format.md specifies the bytes. Decoders treat a message as hostile: they
// read nothing outside [data, data + size) and throw FormatError if it is invalid.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/pieces.hpp"
#include "kernels/common/message_header.hpp"
#include "kernels/index_encoding/index_codec.hpp"

namespace paropt {

std::uint64_t max_message_bytes(std::uint64_t n, std::uint64_t k, Codec codec, ValueType type);

// The same for the codec that choose_codec picks.
std::uint64_t max_chosen_message_bytes(std::uint64_t n, std::uint64_t k, ValueType type);

// Bytes that suffice for these indices in a buffer of `room` bytes; see needed_bytes.
template <class I>
std::uint64_t needed_message_bytes(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                                   std::uint64_t room, ValueType type);

// Encode into `out`, which has needed_message_bytes, and return the bytes written; `values` has
// value_bytes bytes, plain or from `quantize`. Throws std::invalid_argument unless the indices are
// strictly ascending and below n. With Codec::full, `indices` may be null and the values may
// already be in `out`.
template <class I>
std::size_t encode_message(const I* indices, const void* values, std::size_t k, std::uint64_t n,
                           Codec codec, ValueType type, std::uint8_t* out);

// The same if `out` already has the encoded indices, after the room for the header.
std::size_t complete_message(std::size_t index_bytes, const void* values, std::size_t k,
                             std::uint64_t n, Codec codec, ValueType type, std::uint8_t* out);

// Check the checksum and the spare bits of a message whose header has been read.
void verify_message(const std::uint8_t* data, std::size_t size, const MessageHeader& header);

// Decode a verified message into k indices and k values: T is double for float64, else float. I
// depends on n as in index_codec.hpp. Throws FormatError for bad indices; the outputs may then have
// been written.
template <class T, class I>
void decode_message(const std::uint8_t* data, const MessageHeader& header, I* indices, T* values);

// Add scale * values to dense, which has n entries. Throws FormatError, before anything is written,
// if the message is invalid, has another n, or has values that do not decode to T.
template <class T>
void decode_add_message(const std::uint8_t* data, std::size_t size, std::size_t n, T scale,
                        T* dense);

struct MessageBytes {
  const std::uint8_t* data;
  std::size_t size;
};

// dense = scale * (sum of the vectors of some messages), overwriting dense. Has the same bits as
// decode_add_message for one message after the other on zeros, with the same checks before anything
// is written. `indices` and `values` are scratch memory for the entries of all messages; throws
// std::invalid_argument if they are too short. I is std::uint32_t or, for n above 2^32,
// std::uint64_t. `after` is as for scatter_sum.
template <class T, class I>
void decode_sum_messages(const MessageBytes* messages, std::size_t count, std::size_t n, T scale,
                         I* indices, T* values, std::size_t room, Segmented<T> dense, T after = 1);

// Write the non-zero entries of that sum, with scale 1, by ascending index to `to_indices` and
// `to_values`, and return their number. These have room for the entries of all messages too.
template <class T, class I>
std::size_t decode_merge_messages(const MessageBytes* messages, std::size_t count, std::size_t n,
                                  I* indices, T* values, std::size_t room, I* to_indices,
                                  T* to_values);

// The CRC-32 of zlib and Ethernet; `before` is the CRC of the bytes before these.
std::uint32_t crc32(const std::uint8_t* data, std::size_t size, std::uint32_t before = 0);

}  // namespace paropt
