// The header of a message and its checks, which run on the host also for a message on a GPU. All
// checks throw FormatError.
#pragma once

#include <cstdio>
#include <string>

#include "kernels/common/message_sizes.hpp"

namespace paropt {

struct MessageHeader {
  std::uint8_t version;
  Codec codec;
  ValueType value_type;
  std::uint64_t n, k, index_bytes;
  std::uint32_t checksum;

  std::uint64_t values_at() const { return values_offset(index_bytes); }
  std::uint64_t padding() const { return values_at() - kHeaderBytes - index_bytes; }
  std::uint64_t message_bytes() const { return values_at() + value_bytes(value_type, k); }
};

constexpr std::uint8_t kMessageMagic[4] = {'P', 'R', 'P', 'T'};

// The checksum is left at 0.
inline void write_header(std::uint8_t* out, Codec codec, ValueType type, std::uint64_t n,
                         std::uint64_t k, std::uint64_t index_bytes) {
  std::memset(out, 0, kHeaderBytes);
  std::memcpy(out, kMessageMagic, 4);
  out[4] = kMessageVersion;
  out[5] = static_cast<std::uint8_t>(codec);
  out[6] = static_cast<std::uint8_t>(type);
  store(out + 8, n);
  store(out + 16, k);
  store(out + 24, index_bytes);
}

inline std::string hex_word(std::uint32_t x) {
  char text[9];
  std::snprintf(text, sizeof text, "%08x", static_cast<unsigned>(x));
  return text;
}

// Check the fields that do not depend on others.
inline void check_kind(const std::uint8_t* data, std::size_t size) {
  if (size < kHeaderBytes) {
    throw FormatError("message is truncated: the header takes " + std::to_string(kHeaderBytes) +
                      " bytes, got " + std::to_string(size));
  }
  if (std::memcmp(data, kMessageMagic, 4) != 0) {
    throw FormatError("not a message: expected magic " +
                      hex_word(load<std::uint32_t>(kMessageMagic)) + ", got " +
                      hex_word(load<std::uint32_t>(data)));
  }
  if (data[4] != kMessageVersion) {
    throw FormatError("message version must be " + std::to_string(kMessageVersion) + ", got " +
                      std::to_string(data[4]));
  }
  if (data[5] < 1 || data[5] > kCodecs) {
    throw FormatError("index codec must be from 1 to 6, got " + std::to_string(data[5]));
  }
  if (data[6] < 1 || data[6] > kValueTypes) {
    throw FormatError("value type must be from 1 to 8, got " + std::to_string(data[6]));
  }
  if (data[7] != 0 || load<std::uint32_t>(data + kChecksumAt + 4) != 0) {
    throw FormatError("reserved bytes of the header must be zero");
  }
}

// Read the header and check it against `size`; the payload is not read.
inline MessageHeader read_header(const std::uint8_t* data, std::size_t size) {
  check_kind(data, size);
  const MessageHeader header = {data[4],
                                static_cast<Codec>(data[5]),
                                static_cast<ValueType>(data[6]),
                                load<std::uint64_t>(data + 8),
                                load<std::uint64_t>(data + 16),
                                load<std::uint64_t>(data + 24),
                                load<std::uint32_t>(data + kChecksumAt)};
  if (header.n > kMaxEntries || header.k > header.n) {
    throw FormatError("header must have k <= n <= 2^40, got n = " + std::to_string(header.n) +
                      " and k = " + std::to_string(header.k));
  }
  if (header.index_bytes > size) {
    throw FormatError("message is truncated: its indices take " +
                      std::to_string(header.index_bytes) + " bytes, the message has " +
                      std::to_string(size));
  }
  const std::uint64_t expected = header.message_bytes();
  if (size != expected) {
    throw FormatError("message must take " + std::to_string(expected) +
                      " bytes by its header, got " + std::to_string(size));
  }
  return header;
}

inline void check_checksum(std::uint32_t computed, const MessageHeader& header) {
  if (computed == header.checksum) return;
  throw FormatError("message was altered: its checksum is " + hex_word(computed) +
                    ", the header says " + hex_word(header.checksum));
}

inline void check_padding(const std::uint8_t* padding, const MessageHeader& header) {
  if (std::all_of(padding, padding + header.padding(), [](int byte) { return byte == 0; })) return;
  throw FormatError("padding between indices and values must be zero");
}

// Check that a message is for n entries of float64 if `is_wide`. All other types decode to float32.
inline void check_fits(const MessageHeader& header, std::uint64_t n, bool is_wide) {
  const bool has_wide = header.value_type == ValueType::float64;
  if (has_wide == is_wide && header.n == n) return;
  const auto name = [](bool wide) { return wide ? "float64" : "float32"; };
  throw FormatError("message must be for " + std::to_string(n) + " entries of " + name(is_wide) +
                    " as dense is, got " + std::to_string(header.n) + " of " + name(has_wide));
}

}  // namespace paropt
