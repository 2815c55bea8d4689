// The record of a block: its positions in the code of Elias and Fano, then its values. Loops of
// block_sync.cpp; see foreach_isa.hpp.

using Eight = std::uint16_t __attribute__((vector_size(16)));

// Append base + the places of the ones of a byte to `count` others, and move base to the next byte.
// Writes 8 entries.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::size_t append_ones(std::uint16_t* out, std::size_t count,
                                                           std::size_t byte, Eight& base) {
  Eight places;
  std::memcpy(&places, kByteOnes.at[byte], sizeof places);
  places += base;
  base += 8;
  std::memcpy(out + count, &places, sizeof places);
  return count + static_cast<std::size_t>(__builtin_popcountll(byte));
}

// As at the default density; loops over such low bits vectorise.
PAROPT_TARGET PAROPT_ALWAYS_INLINE bool in_nibbles(const BlockRecord& record) {
  return record.low_bits == 4 && record.k % 2 == 0;
}

// The low bits of four 16-bit numbers, without spaces.
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint64_t pack_four(std::uint64_t x, unsigned bits) {
  const std::uint64_t mask = ((std::uint64_t{1} << bits) - 1) * 0x100000001;
  const std::uint64_t pairs = (x & mask) | (x >> 16 & mask) << bits;
  return (pairs & 0xffffffff) | pairs >> 32 << 2 * bits;
}

PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint64_t unpack_four(std::uint64_t x, unsigned bits) {
  const std::uint64_t mask = ((std::uint64_t{1} << bits) - 1) * 0x100000001;
  const std::uint64_t pairs = (x & 0xffffffff) | x >> 2 * bits << 32;
  return (pairs & mask) | (pairs >> bits & mask) << 16;
}

PAROPT_TARGET inline bool ascend(const std::uint16_t* positions, const BlockRecord& record) {
  std::uint16_t wrong = record.k > 0 && positions[record.k - 1] >= record.n;
  for (std::size_t i = 1; i < record.k; ++i) wrong |= positions[i] <= positions[i - 1];
  return wrong == 0;
}

PAROPT_TARGET inline void write_low_bits(const BlockRecord record, const std::uint16_t* positions,
                                         std::uint8_t* out) {
  if (in_nibbles(record)) {
    for (std::size_t i = 0; i < record.low_bytes; ++i) {
      out[i] = static_cast<std::uint8_t>((positions[2 * i] & 15) | positions[2 * i + 1] << 4);
    }
    return;
  }
  std::uint8_t made[kPaddedBlock];
  std::uint64_t pending = 0, four;
  for (std::size_t i = 0, bit = 0; i < record.k; i += 4, bit += 4 * record.low_bits) {
    if (i + 4 <= record.k) {
      std::memcpy(&four, positions + i, sizeof four);
    } else {
      four = 0;
      for (std::size_t j = i; j < record.k; ++j)
        four |= std::uint64_t{positions[j]} << 16 * (j - i);
    }
    pending |= pack_four(four, record.low_bits) << bit % 8;
    store(made + bit / 8, pending);
    pending >>= (bit % 8 + 4 * record.low_bits) / 8 * 8;
  }
  std::memcpy(out, made, record.low_bytes);
}

PAROPT_TARGET inline void write_high_bits(const BlockRecord record, const std::uint16_t* positions,
                                          std::uint8_t* out) {
  // A byte for each bit first: setting bits of one word would make each wait for the last.
  std::uint8_t flags[2 * kPaddedBlock];
  std::memset(flags, 0, 8 * record.high_bytes);
#pragma GCC unroll 8
  for (std::size_t i = 0; i < record.k; ++i) flags[(positions[i] >> record.low_bits) + i] = 1;
  for (std::size_t i = 0; i < record.high_bytes; ++i) {
    out[i] =
        static_cast<std::uint8_t>(load<std::uint64_t>(flags + 8 * i) * 0x0102040810204080 >> 56);
  }
}

// The values become their rounding errors.
PAROPT_TARGET inline void write_record(const BlockRecord& record, const std::uint16_t* positions,
                                       float* values, std::uint64_t seed, std::uint8_t* out) {
  if (record.k == 0) return;
  if (record.k < record.n) {
    write_low_bits(record, positions, out);
    write_high_bits(record, positions, out + record.low_bytes);
  }
  out += record.low_bytes + record.high_bytes;
  alignas(64) float errors[kSyncBlock];
  std::fill_n(errors, record.k, 0.0f);
  if (record.type == ValueType::float32) {
    std::memcpy(out, values, record.k * sizeof(float));
  } else {
    quantize(record.type, values, errors, record.k, seed, out);
  }
  std::copy_n(errors, record.k, values);
}

PAROPT_TARGET inline void read_low_bits(const BlockRecord record, const std::uint8_t* data,
                                        std::uint16_t* __restrict low) {
  if (in_nibbles(record)) {
    for (std::size_t i = 0; i < record.low_bytes; ++i) {
      low[2 * i] = data[i] & 15;
      low[2 * i + 1] = data[i] >> 4;
    }
    return;
  }
  std::uint8_t padded[kPaddedBlock];  // words are read beyond the last low bit
  std::memcpy(padded, data, record.low_bytes);
  store<std::uint64_t>(padded + record.low_bytes, 0);
  for (std::size_t i = 0, bit = 0; i < record.k; i += 4, bit += 4 * record.low_bits) {
    const std::uint64_t word = load<std::uint64_t>(padded + bit / 8) >> bit % 8;
    const std::uint64_t four = unpack_four(word, record.low_bits);
    std::memcpy(low + i, &four, sizeof four);
  }
}

PAROPT_TARGET inline bool read_positions(const BlockRecord record, const std::uint8_t* data,
                                         std::uint16_t* positions) {
  std::size_t count = 0;
  Eight base{};
  for (std::size_t i = 0; i < record.high_bytes && count <= record.k; ++i) {
    count = append_ones(positions, count, data[record.low_bytes + i], base);
  }
  if (count != record.k) return false;
  std::uint16_t low[kPaddedBlock];
  read_low_bits(record, data, low);
  // At most 7 spare bits follow the last valid place, so that no position exceeds 16 bits.
  const auto unit = static_cast<std::uint16_t>(1u << record.low_bits);
  std::uint16_t number = 0;
  for (std::size_t i = 0; i < count; ++i, ++number) {
    positions[i] = static_cast<std::uint16_t>((positions[i] - number) * unit + low[i]);
  }
  return ascend(positions, record);
}

// `positions` has kPaddedBlock entries. Returns whether the record is valid.
PAROPT_TARGET inline bool read_record(const BlockRecord& record, const std::uint8_t* data,
                                      std::uint16_t* positions, float* values) {
  if (record.k == 0) return true;
  dequantize(record.type, data + record.low_bytes + record.high_bytes, record.k, 0, record.k,
             values);
  if (record.k < record.n) return read_positions(record, data, positions);
  for (std::size_t i = 0; i < record.k; ++i) positions[i] = static_cast<std::uint16_t>(i);
  return true;
}
