#include "message.hpp"

#include <array>
#include <string>
#include <vector>

#include "base/ranges.hpp"
#include "kernels/quantization/quantize.hpp"
#include "reduce.hpp"

namespace paropt {
namespace {

// at[j][b]: the CRC register after byte b and j zero bytes.
struct CrcTables {
  std::uint32_t at[8][256];
};

constexpr CrcTables make_crc_tables() {
  CrcTables tables{};
  for (std::uint32_t byte = 0; byte < 256; ++byte) {
    std::uint32_t crc = byte;
    for (int bit = 0; bit < 8; ++bit) crc = (crc & 1) != 0 ? crc >> 1 ^ kCrcPolynomial : crc >> 1;
    tables.at[0][byte] = crc;
  }
  for (int j = 1; j < 8; ++j) {
    for (int byte = 0; byte < 256; ++byte) {
      const std::uint32_t before = tables.at[j - 1][byte];
      tables.at[j][byte] = tables.at[0][before & 255] ^ before >> 8;
    }
  }
  return tables;
}

constexpr CrcTables kCrcTables = make_crc_tables();

// x^n modulo the polynomial, as a factor for carry-less multiplication: in reflected order a
// product of two 64-bit lanes comes out shifted by one bit, hence the 33 bits.
constexpr std::uint64_t power_of_x(int n) {
  std::uint32_t power = 0x80000000;
  for (int i = 0; i < n; ++i) power = (power & 1) != 0 ? power >> 1 ^ kCrcPolynomial : power >> 1;
  return std::uint64_t{power} << 1;
}

// Factors that move the two halves of a lane `bytes` ahead; the low half holds the earlier bytes.
struct FoldPowers {
  std::uint64_t low, high;
};

constexpr FoldPowers fold_powers(int bytes) {
  return {power_of_x(8 * bytes + 32), power_of_x(8 * bytes - 32)};
}

[[maybe_unused]] constexpr FoldPowers kFoldBy256 = fold_powers(256);
[[maybe_unused]] constexpr FoldPowers kFoldBy64 = fold_powers(64);
[[maybe_unused]] constexpr FoldPowers kFoldBy16 = fold_powers(16);

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "kernels/sparse_allreduce/message_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

// The product of two polynomials modulo that of the CRC.
std::uint32_t crc_product(std::uint32_t a, std::uint32_t b) {
  std::uint32_t product = 0;
  for (; a != 0; a <<= 1, b = b >> 1 ^ (b & 1) * kCrcPolynomial) product ^= (a >> 31) * b;
  return product;
}

// A CRC register after so many zero bytes.
std::uint32_t crc_shifted(std::uint32_t crc, std::size_t bytes) {
  for (std::uint32_t x8 = 0x00800000; bytes != 0; bytes >>= 1, x8 = crc_product(x8, x8)) {
    if ((bytes & 1) != 0) crc = crc_product(crc, x8);
  }
  return crc;
}

std::uint64_t padded(std::uint64_t bytes) { return (bytes + 7) / 8 * 8; }

// The CRC of the message with zeros in place of the checksum itself.
std::uint32_t message_checksum(const std::uint8_t* data, std::size_t size) {
  constexpr std::uint8_t kZero[4] = {};
  std::uint32_t crc = crc32(data, kChecksumAt);
  crc = crc32(kZero, 4, crc);
  return crc32(data + kChecksumAt + 4, size - kChecksumAt - 4, crc);
}

}  // namespace

std::uint32_t crc32(const std::uint8_t* data, std::size_t size, std::uint32_t before) {
  if (threads_for_ranges(size, 1024, size / 4) == 1) {
    return ~PAROPT_DISPATCH(crc_update(data, size, ~before));
  }
  // A CRC is linear in the bytes.
  std::atomic<std::uint32_t> crc{crc_shifted(~before, size)};
  parallel_ranges(size, 1024, size / 4, [&](std::size_t first, std::size_t end) {
    crc ^= crc_shifted(PAROPT_DISPATCH(crc_update(data + first, end - first, 0)), size - end);
  });
  return ~crc;
}

std::uint64_t max_message_bytes(std::uint64_t n, std::uint64_t k, Codec codec, ValueType type) {
  return kHeaderBytes + padded(max_encoded_bytes(n, k, codec)) + value_bytes(type, k);
}

std::uint64_t max_chosen_message_bytes(std::uint64_t n, std::uint64_t k, ValueType type) {
  return kHeaderBytes + padded(max_chosen_bytes(n, k)) + value_bytes(type, k);
}

template <class I>
std::uint64_t needed_message_bytes(const I* indices, std::size_t k, std::uint64_t n, Codec codec,
                                   std::uint64_t room, ValueType type) {
  const std::uint64_t rest = kHeaderBytes + value_bytes(type, k);
  room = room < rest ? 0 : (room - rest) / 8 * 8;  // what is left for padded indices
  return rest + padded(needed_bytes(indices, k, n, codec, room));
}

template <class I>
std::size_t encode_message(const I* indices, const void* values, std::size_t k, std::uint64_t n,
                           Codec codec, ValueType type, std::uint8_t* out) {
  const std::size_t index_bytes = encode_indices(indices, k, n, codec, out + kHeaderBytes);
  return complete_message(index_bytes, values, k, n, codec, type, out);
}

std::size_t complete_message(std::size_t index_bytes, const void* values, std::size_t k,
                             std::uint64_t n, Codec codec, ValueType type, std::uint8_t* out) {
  std::uint8_t* payload = out + kHeaderBytes;
  const std::size_t value_at = padded(index_bytes);
  std::memset(payload + index_bytes, 0, value_at - index_bytes);
  const std::size_t bytes = value_bytes(type, k);
  // The values of a whole vector may already be in `out`.
  if (values != payload + value_at) parallel_copy(payload + value_at, values, bytes);
  const std::size_t size = kHeaderBytes + value_at + bytes;
  write_header(out, codec, type, n, k, index_bytes);
  store(out + kChecksumAt, message_checksum(out, size));
  return size;
}

void verify_message(const std::uint8_t* data, std::size_t size, const MessageHeader& header) {
  check_checksum(message_checksum(data, size), header);
  check_padding(data + kHeaderBytes + header.index_bytes, header);
  validate_values(header.value_type, data + kHeaderBytes + padded(header.index_bytes), header.k);
}

template <class T, class I>
void decode_message(const std::uint8_t* data, const MessageHeader& header, I* indices, T* values) {
  const std::uint8_t* payload = data + kHeaderBytes;
  decode_indices(payload, header.index_bytes, header.n, header.k, header.codec, indices);
  const std::uint8_t* encoded = payload + padded(header.index_bytes);
  if constexpr (sizeof(T) == 8) {
    parallel_copy(values, encoded, header.k * sizeof(T));
  } else {
    dequantize(header.value_type, encoded, header.k, 0, header.k, values);
  }
}

// Read the header of a message for n entries that decode to T; verify all but the indices.
template <class T>
static MessageHeader verified_header(const std::uint8_t* data, std::size_t size, std::size_t n) {
  const MessageHeader header = read_header(data, size);
  check_fits(header, n, sizeof(T) == 8);
  verify_message(data, size, header);
  return header;
}

template <class T>
void decode_add_message(const std::uint8_t* data, std::size_t size, std::size_t n, T scale,
                        T* dense) {
  const MessageHeader header = verified_header<T>(data, size, n);
  const std::uint8_t* payload = data + kHeaderBytes;
  decode_scatter_add(payload, header.index_bytes, n, header.k, header.codec, header.value_type,
                     payload + padded(header.index_bytes), scale, dense);
}

// Decode messages one after the other into `indices` and `values`.
template <class T, class I>
static std::vector<Sparse<T, I>> decode_all(const MessageBytes* messages, std::size_t count,
                                            std::size_t n, I* indices, T* values,
                                            std::size_t room) {
  std::vector<Sparse<T, I>> vectors;
  std::size_t used = 0;
  for (std::size_t m = 0; m < count; ++m) {
    const auto& [data, size] = messages[m];
    const MessageHeader header = verified_header<T>(data, size, n);
    if (header.k > room - used) {
      throw std::invalid_argument("indices and values must have room for all entries, got " +
                                  std::to_string(room));
    }
    decode_message(data, header, indices + used, values + used);
    vectors.push_back({indices + used, values + used, header.k});
    used += header.k;
  }
  return vectors;
}

template <class T, class I>
void decode_sum_messages(const MessageBytes* messages, std::size_t count, std::size_t n, T scale,
                         I* indices, T* values, std::size_t room, Segmented<T> dense, T after) {
  const auto vectors = decode_all(messages, count, n, indices, values, room);
  scatter_sum(dense, n, vectors.data(), count, scale, after, true);
}

template <class T, class I>
std::size_t decode_merge_messages(const MessageBytes* messages, std::size_t count, std::size_t n,
                                  I* indices, T* values, std::size_t room, I* to_indices,
                                  T* to_values) {
  const auto vectors = decode_all(messages, count, n, indices, values, room);
  return merge_sum(n, vectors.data(), count, to_indices, to_values);
}

template std::uint64_t needed_message_bytes(const std::uint32_t*, std::size_t, std::uint64_t, Codec,
                                            std::uint64_t, ValueType);
template std::uint64_t needed_message_bytes(const std::uint64_t*, std::size_t, std::uint64_t, Codec,
                                            std::uint64_t, ValueType);
template std::size_t encode_message(const std::uint32_t*, const void*, std::size_t, std::uint64_t,
                                    Codec, ValueType, std::uint8_t*);
template std::size_t encode_message(const std::uint64_t*, const void*, std::size_t, std::uint64_t,
                                    Codec, ValueType, std::uint8_t*);
template void decode_message(const std::uint8_t*, const MessageHeader&, std::uint32_t*, float*);
template void decode_message(const std::uint8_t*, const MessageHeader&, std::uint64_t*, float*);
template void decode_message(const std::uint8_t*, const MessageHeader&, std::uint32_t*, double*);
template void decode_message(const std::uint8_t*, const MessageHeader&, std::uint64_t*, double*);
template void decode_add_message(const std::uint8_t*, std::size_t, std::size_t, float, float*);
template void decode_add_message(const std::uint8_t*, std::size_t, std::size_t, double, double*);

#define PAROPT_INSTANTIATE_SUM(T, I)                                                            \
  template void decode_sum_messages(const MessageBytes*, std::size_t, std::size_t, T, I*, T*,   \
                                    std::size_t, Segmented<T>, T);                              \
  template std::size_t decode_merge_messages(const MessageBytes*, std::size_t, std::size_t, I*, \
                                             T*, std::size_t, I*, T*)
PAROPT_INSTANTIATE_SUM(float, std::uint32_t);
PAROPT_INSTANTIATE_SUM(float, std::uint64_t);
PAROPT_INSTANTIATE_SUM(double, std::uint32_t);
PAROPT_INSTANTIATE_SUM(double, std::uint64_t);

}  // namespace paropt
