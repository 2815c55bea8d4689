// Fuzz test of the decoders with hostile bytes, under AddressSanitizer and UBSan. Build and run it
// by `make fuzz`.
//
// The first byte selects a decoder, or an encoder that gets any numbers. Checks beyond memory
// safety: every instruction set, and indices of 32 and 64 bits, give the same result; validation
// agrees with decoding; a part decodes as it does in the whole; accepted input survives a round
// trip.
#include <algorithm>
#include <array>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <limits>
#include <string>
#include <vector>

#include "../fake/low_rank_chunk.hpp"
#include "base/common.hpp"
#include "kernels/index_encoding/index_codec.hpp"
#include "kernels/index_encoding/zero_codec.hpp"
#include "kernels/quantization/delta.hpp"
#include "kernels/quantization/few_bits.hpp"
#include "kernels/quantization/quantize.hpp"
#include "kernels/tolerance/tolerance.hpp"
#include "kernels/topk/block_sync.hpp"
#include "kernels/topk/topk_message.hpp"

namespace {

using paropt::Codec;
using paropt::Isa;
using paropt::ValueType;

constexpr std::uint64_t kMaxEntries = 1 << 16;  // of a dense vector, so that memory stays small

void demand(bool fine, const char* what) {
  if (fine) return;
  std::fprintf(stderr, "%s\n", what);
  std::abort();
}

// The result or the error of a call, as text.
template <class Call>
std::string outcome(Call call) {
  try {
    return call();
  } catch (const paropt::FormatError& error) {
    return error.what();
  }
}

// The compiler decides which of two NaNs a sum keeps, so all NaNs become the same one.
template <class T>
std::string text(std::vector<T> array) {
  for (T& x : array) x = x == x ? x : std::numeric_limits<T>::quiet_NaN();
  return "accepted " +
         std::string(reinterpret_cast<const char*>(array.data()), array.size() * sizeof(T));
}

bool accepted(const std::string& result) { return result.rfind("accepted ", 0) == 0; }

// Run a decoder by each instruction set and return the result, which must be the same.
template <class Call>
std::string by_each_isa(Call call) {
  std::string first;
  for (const Isa isa : paropt::kIsas) {
    if (!paropt::isa_supported(isa)) continue;
    paropt::set_isa(isa);
    const std::string result = outcome(call);
    if (isa == Isa::baseline) first = result;
    demand(result == first, "instruction sets disagree");
  }
  return first;
}

// Returns the result, with indices of 64 bits whatever I is.
template <class I>
std::string fuzz_indices(const std::uint8_t* data, std::size_t size, std::uint64_t n, std::size_t k,
                         Codec codec) {
  std::vector<I> indices(k);
  const std::string result = by_each_isa([&] {
    paropt::decode_indices(data, size, n, k, codec, indices.data());
    return text(std::vector<std::uint64_t>(indices.begin(), indices.end()));
  });
  const std::string valid = by_each_isa([&] {
    paropt::validate_indices(data, size, n, k, codec);
    return std::string("accepted ");
  });
  demand(accepted(result) == accepted(valid), "validation and decoding disagree");
  const std::string in_pieces = by_each_isa([&] {
    const paropt::IndexReader reader(data, size, n, k, codec);
    std::vector<std::uint64_t> all;
    std::vector<I> piece(paropt::IndexReader::kRoom);
    for (std::size_t p = 0; const std::size_t count = reader.read(p, piece.data()).second; ++p) {
      all.insert(all.end(), piece.begin(), piece.begin() + count);
    }
    return text(all);
  });
  demand(in_pieces == result, "decoding in pieces disagrees");
  if (!accepted(result)) return result;
  std::vector<std::uint8_t> again(paropt::max_encoded_bytes(n, k, codec));
  again.resize(paropt::encode_indices(indices.data(), k, n, codec, again.data()));
  std::vector<I> twice(k);
  paropt::decode_indices(again.data(), again.size(), n, k, codec, twice.data());
  demand(indices == twice, "a round trip changes the indices");
  return result;
}

void fuzz_codec(const std::uint8_t* data, std::size_t size) {
  if (size < 16) return;
  const auto codec = static_cast<Codec>(1 + data[0] % paropt::kCodecs);
  const std::uint64_t n = paropt::load<std::uint64_t>(data + 1) % (paropt::kMaxEntries + 1);
  if (codec == Codec::bitmap && n > kMaxEntries) return;
  const std::size_t k = std::min<std::uint64_t>(paropt::load<std::uint32_t>(data + 9) % 5000, n);
  // A copy, so that AddressSanitizer sees a read past the end.
  const std::vector<std::uint8_t> bytes(data + 16, data + size);
  const std::string wide = fuzz_indices<std::uint64_t>(bytes.data(), bytes.size(), n, k, codec);
  if (n > std::uint64_t{1} << 32) return;
  demand(fuzz_indices<std::uint32_t>(bytes.data(), bytes.size(), n, k, codec) == wide,
         "indices of 32 and 64 bits disagree");
}

// An accepted message that is encoded again decodes to the same entries. The bytes may differ: a
// block may be encoded with any parameter.
template <class T>
void encode_again(const std::vector<std::uint8_t>& bytes) {
  const paropt::MessageHeader header = paropt::read_header(bytes.data(), bytes.size());
  std::vector<std::uint64_t> indices(header.k), twice(header.k);
  std::vector<T> values(header.k), again(header.k);
  paropt::decode_message(bytes.data(), header, indices.data(), values.data());
  const std::uint64_t at = bytes.size() - paropt::value_bytes(header.value_type, header.k);
  std::vector<std::uint8_t> out(paropt::needed_message_bytes(indices.data(), header.k, header.n,
                                                             header.codec, 0, header.value_type));
  out.resize(paropt::encode_message(indices.data(), bytes.data() + at, header.k, header.n,
                                    header.codec, header.value_type, out.data()));
  const paropt::MessageHeader head = paropt::read_header(out.data(), out.size());
  paropt::verify_message(out.data(), out.size(), head);
  paropt::decode_message(out.data(), head, twice.data(), again.data());
  demand(indices == twice && text(values) == text(again), "a round trip changes a message");
}

// A message added to itself, as a dense vector and as merged entries.
template <class T>
std::string summed_twice(const std::vector<std::uint8_t>& bytes, std::size_t n) {
  const paropt::MessageBytes message = {bytes.data(), bytes.size()}, both[] = {message, message};
  const std::size_t room = 2 * n;
  std::vector<std::uint64_t> indices(room), places(room);
  std::vector<T> values(room), sums(room), dense(n), scattered(n);
  paropt::decode_sum_messages(both, 2, n, T{1}, indices.data(), values.data(), room,
                              paropt::Segmented(dense.data()));
  const std::size_t found = paropt::decode_merge_messages(both, 2, n, indices.data(), values.data(),
                                                          room, places.data(), sums.data());
  for (std::size_t i = 0; i < found; ++i) {
    demand(places[i] < n && (i == 0 || places[i] > places[i - 1]), "merged entries do not ascend");
    demand(sums[i] != 0, "a merged entry is zero");
    scattered[places[i]] = sums[i];
  }
  demand(text(scattered) == text(dense), "merged entries are not the sum");
  return text(dense);
}

template <class T>
void fuzz_message(const std::vector<std::uint8_t>& bytes) {
  const std::string result = by_each_isa([&] {
    const paropt::MessageHeader header = paropt::read_header(bytes.data(), bytes.size());
    paropt::verify_message(bytes.data(), bytes.size(), header);
    if ((header.value_type == ValueType::float64) != (sizeof(T) == 8)) {
      throw paropt::FormatError("another type");
    }
    std::vector<std::uint64_t> indices(header.k);
    std::vector<T> values(header.k);
    paropt::decode_message(bytes.data(), header, indices.data(), values.data());
    return text(indices) + text(values);
  });
  if (bytes.size() < paropt::kHeaderBytes) return;
  const std::uint64_t n = paropt::load<std::uint64_t>(bytes.data() + 8);
  if (n > kMaxEntries) return;
  std::vector<T> dense(n, T{1});
  const std::string added = by_each_isa([&] {
    dense.assign(n, T{1});
    paropt::decode_add_message(bytes.data(), bytes.size(), n, T{2}, dense.data());
    return text(dense);
  });
  demand(accepted(result) == accepted(added), "decoding and adding disagree");
  if (!accepted(added)) demand(dense == std::vector<T>(n, T{1}), "a bad message was added");
  if constexpr (sizeof(T) == 4) {
    // With scales of 1 it is a message of Top-k.
    std::vector<std::uint64_t> borders;
    for (std::size_t at = 0; at <= n; ++at) {
      if (at % paropt::kScaleBlock == 0 || at % 700 < 3 || at == n) borders.push_back(at);
    }
    const paropt::TopKRange range{n, borders.data(), borders.size() - 1};
    std::vector<std::uint8_t> scaled(range.unit_bytes<T>() + bytes.size());
    for (std::size_t b = 0; b < range.blocks; ++b) paropt::store<short>(&scaled[8 + 2 * b], 0x3f80);
    paropt::store(scaled.data(), range.scales_checksum(scaled.data()));
    std::copy_backward(bytes.begin(), bytes.end(), scaled.end());
    std::vector<T> sum;
    const auto add = [&] {
      sum.assign(n, T{1});
      paropt::decode_topk<T>({{range, {{scaled.data(), scaled.size()}}, sum.data()}}, 2, true);
      return text(sum);
    };
    demand(accepted(by_each_isa(add)) == accepted(added) && text(sum) == text(dense),
           "the decoder of Top-k disagrees");
    scaled[bytes.size() % range.unit_bytes<T>()] ^= 1;
    demand(!accepted(outcome(add)) && sum == std::vector<T>(n, T{1}), "bad scales were taken");
  }
  const std::string summed = by_each_isa([&] { return summed_twice<T>(bytes, n); });
  demand(accepted(summed) == accepted(added), "adding and summing disagree");
  if (accepted(added)) encode_again<T>(bytes);
}

void fuzz_values(const std::uint8_t* data, std::size_t size) {
  if (size < 4) return;
  auto type = static_cast<ValueType>(1 + data[0] % paropt::kValueTypes);
  if (type == ValueType::float64) type = ValueType::float32;
  const std::size_t count = paropt::load<std::uint16_t>(data + 1) % 2000;
  if (size - 4 < paropt::value_bytes(type, count)) return;
  const std::vector<std::uint8_t> bytes(data + 4, data + 4 + paropt::value_bytes(type, count));
  const std::size_t first = count == 0 ? 0 : data[3] * std::size_t{7} % count;
  const std::size_t part = count - first - (count - first) / 3;
  by_each_isa([&] {
    std::vector<float> values(count), some(part);
    paropt::validate_values(type, bytes.data(), count);
    paropt::dequantize(type, bytes.data(), count, 0, count, values.data());
    paropt::dequantize(type, bytes.data(), count, first, part, some.data());
    const auto begin = values.begin() + static_cast<std::ptrdiff_t>(first);
    const std::vector<float> same(begin, begin + static_cast<std::ptrdiff_t>(part));
    demand(text(some) == text(same), "a part is decoded differently");
    return text(values);
  });
}

// Any floats can be quantised, with any residual; the bytes are valid and finite values stay so.
void fuzz_quantize(const std::uint8_t* data, std::size_t size) {
  if (size < 13) return;
  const auto type = static_cast<ValueType>(3 + data[0] % (paropt::kValueTypes - 2));
  const bool feedback = data[0] >= 128;
  std::vector<float> values((size - 9) / sizeof(float));
  std::memcpy(values.data(), data + 9, values.size() * sizeof(float));
  const std::size_t count = feedback ? values.size() / 2 : values.size();
  bool finite = true;
  for (std::size_t i = 0; i < count; ++i) {
    const float acc = feedback ? values[count + i] + values[i] : values[i];
    finite = finite && acc - acc == 0;
  }
  by_each_isa([&] {
    std::vector<float> residual(values.begin() + static_cast<std::ptrdiff_t>(count), values.end());
    std::vector<std::uint8_t> out(paropt::value_bytes(type, count));
    const paropt::QuantizeCounts counts =
        paropt::quantize(type, values.data(), feedback ? residual.data() : nullptr, count,
                         paropt::load<std::uint64_t>(data + 1), out.data());
    demand(finite == (counts.nonfinite == 0), "values that are not finite are miscounted");
    paropt::validate_values(type, out.data(), count);
    std::vector<float> sent(count);
    paropt::dequantize(type, out.data(), count, 0, count, sent.data());
    for (std::size_t i = 0; i < count; ++i) {
      demand(!finite || sent[i] - sent[i] == 0, "a finite value is not finite after decoding");
      demand(!feedback || residual[i] - residual[i] == 0, "a residual is not finite");
    }
    // A half shows which of two NaNs the sum has kept.
    const bool half = type == ValueType::float16 || type == ValueType::bfloat16;
    return (feedback && half ? text(sent) : text(out)) + text(residual);
  });
}

// Any gaps survive a round trip by the codec of `choose_codec`, within `max_chosen_bytes`.
void fuzz_choice(const std::uint8_t* data, std::size_t size) {
  if (size < 4) return;
  std::vector<std::uint32_t> indices;
  std::uint64_t at = 0;
  const unsigned shift = data[0] % 25;
  for (std::size_t i = 1; i < size && at < std::uint64_t{1} << 31; ++i) {
    indices.push_back(static_cast<std::uint32_t>(at));
    at += 1 + (std::uint64_t{data[i]} << (data[i] % 4 == 0 ? shift : 0));
  }
  const std::uint64_t n = indices.back() + std::uint64_t{1} + data[0] / 25;
  by_each_isa([&] {
    const Codec codec = paropt::choose_codec(indices.data(), indices.size(), n);
    std::vector<std::uint8_t> out(paropt::max_chosen_bytes(n, indices.size()));
    out.resize(paropt::encode_indices(indices.data(), indices.size(), n, codec, out.data()));
    std::vector<std::uint32_t> twice(indices.size());
    paropt::decode_indices(out.data(), out.size(), n, twice.size(), codec, twice.data());
    demand(indices == twice, "a round trip changes the indices");
    return text(out);
  });
}

// The records of up to three blocks: what is added is what is unpacked.
void fuzz_blocks(const std::uint8_t* data, std::size_t size) {
  using paropt::kSyncBlock;
  if (size < 5) return;
  const paropt::BlockCode code = {paropt::load<std::uint16_t>(data + 1) % (kSyncBlock + 1),
                                  static_cast<ValueType>(1 + data[0] % paropt::kValueTypes)};
  if (code.type == ValueType::float64) return;
  const std::size_t n = paropt::load<std::uint16_t>(data + 3) % (3 * kSyncBlock + 1);
  std::vector<std::uint8_t> bytes(code.bytes(n));
  std::copy_n(data + 5, std::min(size - 5, bytes.size()), bytes.begin());
  const std::string unpacked = by_each_isa([&] {
    std::vector<std::uint16_t> positions(code.entries(n));
    std::vector<float> values(positions.size()), dense(n);
    paropt::block_unpack(bytes.data(), n, code, positions.data(), values.data());
    for (std::size_t i = 0; i < positions.size(); ++i) {
      const std::size_t at = i / code.kept * kSyncBlock + positions[i];
      demand(positions[i] < kSyncBlock && at < n, "a position is outside its block");
      dense[at] += values[i];
    }
    return text(dense);
  });
  const std::string added = by_each_isa([&] {
    std::vector<float> dense(n);
    paropt::block_add(dense.data(), n, {bytes.data()}, code);
    return text(dense);
  });
  demand(added == unpacked, "unpacking and adding blocks disagree");
}

// Any bytes are messages of changes. A sender can encode whatever they leave in a copy.
template <class T>
void fuzz_delta(const std::uint8_t* data, std::size_t size) {
  namespace delta = paropt::delta;
  if (size < 3) return;
  const std::size_t count = 1 + data[0] % 3;
  const std::size_t n = 1 + paropt::load<std::uint16_t>(data + 1) % 700;
  const std::size_t rows = paropt::ceil_div(n, delta::kRow);
  const std::size_t padded = rows * delta::kRow;
  std::vector<std::uint8_t> bytes(count * rows * delta::Format<T>::kBytes);
  std::copy_n(data + 3, std::min(size - 3, bytes.size()), bytes.begin());
  by_each_isa([&] {
    std::vector<std::uint16_t> square(padded), new_square(padded);
    std::vector<delta::Half<T>> error(padded), new_error(padded);
    std::vector<T> own(padded), others((count - 1) * padded), mean(n);
    std::vector<std::uint8_t> out(bytes.size() / count);
    const delta::Senders<T> senders = {bytes.data(), count,           others.data(),
                                         own.data(),   data[1] % count, rows};
    std::string found;
    for (const float rate : {1.0f, 0.02f}) {
      const delta::Encoder<T> encoder = {own.data(), error.data(), square.data(), out.data(),
                                           new_error.data()};
      delta::decode<T>(senders, {square.data(), new_square.data(), {rate, 1.5f}}, mean.data(), n);
      delta::combine(senders, senders.rows, encoder);
      found += text(mean) + text(out);
      const delta::Change<T> change = {bytes.data(), own.data()};
      const delta::Late<T> late = {&change, 1, square.data()};
      delta::encode<T>(mean.data(), n, encoder, late);
      delta::apply(late, rows);
      square.swap(new_square);
      error.swap(new_error);
    }
    for (std::size_t i = 0; i < padded; ++i) {
      demand(square[i] < 0x7f80 && std::isfinite(delta::widen<T>(error[i])),
             "the state is not finite");
    }
    return found + text(own) + text(square) + text(error) + text(out);
  });
}

// Any bytes are messages of few bits, and none of them can spoil the state.
template <class T>
void fuzz_few_bits(const std::uint8_t* data, std::size_t size) {
  namespace few = paropt::few_bits;
  if (size < 4) return;
  const int bits = std::array{2, 3, 4, 8}[data[0] % 4];
  const std::size_t count = 1 + data[0] / 4 % 3,
                    n = 1 + paropt::load<std::uint16_t>(data + 1) % 700;
  const std::size_t rows = paropt::ceil_div(n, few::kRow), cut = data[3] * n / 256;
  std::vector<std::uint8_t> bytes(count * rows * few::record_bytes(bits));
  std::copy_n(data + 4, std::min(size - 4, bytes.size()), bytes.begin());
  by_each_isa([&] {
    std::vector<std::uint16_t> square(rows * few::kRow), residual(square);
    std::vector<std::uint8_t> out(bytes.size() / count), again(out);
    std::vector<T> first(cut), second(n - cut);
    paropt::Pieces both(first.data(), cut * sizeof(T));
    both.append(second.data(), (n - cut) * sizeof(T));
    for (const float rate : {1.0f, 0.02f}) {
      few::decode<T>({bytes.data(), count}, square.data(), bits, {rate, 1.5f},
                     paropt::Segmented<T>(both), n);
      few::combine({bytes.data(), count}, residual.data(), square.data(), rows, bits, out.data());
      few::encode<T>(paropt::Segmented<const T>(both), n, residual.data(), square.data(), bits,
                     again.data());
    }
    for (std::size_t i = 0; i < square.size(); ++i) {
      demand(square[i] < 0x7f80 && (residual[i] & 0x7fff) < 0x7f80, "the state is not finite");
    }
    return text(first) + text(second) + text(square) + text(residual) + text(out) + text(again);
  });
}

// Any shape, any gradient, and messages with any damage; none can spoil a basis.
void fuzz_low_rank(const std::uint8_t* data, std::size_t size) {
  if (size < 12) return;
  const std::size_t m = 1 + data[0] % 140, n = 1 + data[1] % 140, damages = data[4] % 8;
  const paropt::BlockCode code = {16 + 16 * std::size_t{data[5]}, ValueType::two_bit};
  by_each_isa([&] {
    TestChunk state(m, n, std::min<std::size_t>(m, data[2] % 10),
                    std::min<std::size_t>(n, data[3] % 10), 5);
    std::size_t at = 0;
    const auto next = [&] {
      return paropt::load<std::uint32_t>(data + 6 + (at += 4) % (size - 9));
    };
    const auto spoil = [&](std::vector<std::uint8_t>& bytes) {
      for (std::size_t i = 0; i < damages && !bytes.empty(); ++i) {
        const std::uint32_t word = next();
        bytes[(word >> 8) % bytes.size()] ^= word & 255;
      }
    };
    std::vector<float> gradient(m * n + 5);
    std::string found;
    for (const bool late : {false, true}) {
      for (float& x : gradient)
        x = data[4] < 128 ? next() % 201 - 100.0f : paropt::float_of(next());
      demand(state.step(gradient, code, late, spoil) || damages > 0, "equal checksums differ");
      found += text(gradient);
    }
    for (const auto& side : {state.chunk.matrices[0].rows, state.chunk.matrices[0].columns}) {
      const std::vector basis(side.basis, side.basis + side.rank * side.n);
      for (const float x : basis) demand(x * x <= 1.001f, "a basis is not orthonormal");
      found += text(basis);
    }
    return found;
  });
}

// Any bytes as a record, and any numbers from two nodes, whose sum is rejected or within the bound.
template <class T>
void fuzz_tolerance(const std::uint8_t* data, std::size_t size) {
  namespace tolerance = paropt::tolerance;
  using tolerance::kBlock;
  if (size < 5) return;
  const tolerance::Hop last{4 + data[0] % 29, 4 + data[1] % 29, std::ldexp(0.9, -(data[2] % 30)),
                            1 + data[3] % 4};
  const auto codec = std::get<tolerance::Codec<T>>(tolerance::kernels());
  std::vector<std::uint8_t> bytes(2 * kBlock * sizeof(T));
  for (std::size_t i = 0; i < bytes.size(); ++i) bytes[i] = data[4 + i % (size - 4)];
  std::vector<T> own(2 * kBlock);
  std::memcpy(own.data(), bytes.data(), bytes.size());
  std::vector arrived(bytes.begin(), bytes.begin() + tolerance::record_bytes(last.arrived_width));
  std::vector<std::uint8_t> record(tolerance::record_bytes(last.width));
  std::vector<T> result(kBlock);
  const auto finish = [&] {
    codec.encode(own.data(), arrived.data(), 1, last, record.data());
    codec.decode(record.data(), 1, last.width, result.data());
    return text(record) + text(result);
  };
  by_each_isa(finish);
  const std::string undamaged = by_each_isa([&] {
    codec.encode(own.data() + kBlock, nullptr, 1, {0, last.arrived_width}, arrived.data());
    return finish();
  });
  demand(accepted(undamaged), "a record of the encoder is refused");
  if (tolerance::is_rejected(record.data())) return;
  const auto exact = [&](std::size_t i) { return (own[i] + own[kBlock + i]) / last.divisor; };
  T peak = 0;
  for (std::size_t i = 0; i < kBlock; ++i) peak = std::max(peak, std::abs(exact(i)));
  const double allowed = (last.rtol + 4 * std::numeric_limits<T>::epsilon()) * peak;
  for (std::size_t i = 0; i < kBlock; ++i) {
    demand(std::abs(result[i] - exact(i)) <= allowed, "an error is above the tolerance");
  }
}

// Any bytes survive a round trip, and any bytes after a valid header are decoded or refused.
void fuzz_zeros(const std::uint8_t* data, std::size_t size) {
  namespace zeros = paropt::zeros;
  using Bytes = std::vector<std::uint8_t>;
  if (size < 2) return;
  const std::size_t number = paropt::load<std::uint16_t>(data);
  const Bytes given(data + 2, data + size);
  const auto unpacked = [](const Bytes& message, std::size_t bytes) {
    Bytes restored(bytes, 1);
    zeros::unpack(message.data(), message.size(), restored.data(), bytes);
    return restored;
  };
  const std::string round_trip = by_each_isa([&] {
    Bytes room(number + zeros::kSlack);
    const std::size_t length = zeros::pack(given.data(), given.size(), room.data(), number);
    const Bytes message(room.begin(), room.begin() + length);
    demand(length <= number, "a message exceeds its limit");
    demand(length == 0 || unpacked(message, given.size()) == given, "packing changes bytes");
    return text(message);
  });
  demand(accepted(round_trip), "a message of the encoder is refused");
  Bytes message(zeros::kHeader + given.size());
  paropt::store(message.data(), zeros::kMagic);
  paropt::store<std::uint64_t>(message.data() + sizeof zeros::kMagic, number);
  std::copy(given.begin(), given.end(), message.begin() + zeros::kHeader);
  by_each_isa([&] { return text(unpacked(message, number)); });
}

}  // namespace

void fuzz_sparse_allreduce(const std::uint8_t* data, std::size_t size);

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  if (size == 0) return 0;
  const unsigned kind = data[0] >= 248 ? 262 - data[0] : data[0] % 7;  // as the corpus expects
  if (kind == 0) fuzz_codec(data + 1, size - 1);
  if (kind == 1) fuzz_values(data + 1, size - 1);
  if (kind == 4) fuzz_quantize(data + 1, size - 1);
  if (kind == 5) fuzz_choice(data + 1, size - 1);
  if (kind == 6) fuzz_blocks(data + 1, size - 1);
  if (kind == 7) fuzz_few_bits<float>(data + 1, size - 1);
  if (kind == 7) fuzz_few_bits<double>(data + 1, size - 1);
  if (kind == 8) fuzz_low_rank(data + 1, size - 1);
  if (kind == 9) fuzz_sparse_allreduce(data + 1, size - 1);
  if (kind == 10) fuzz_delta<float>(data + 1, size - 1);
  if (kind == 11) fuzz_delta<double>(data + 1, size - 1);
  if (kind == 12) fuzz_tolerance<float>(data + 1, size - 1);
  if (kind == 13) fuzz_tolerance<double>(data + 1, size - 1);
  if (kind == 14) fuzz_zeros(data + 1, size - 1);
  if (kind != 2 && kind != 3) return 0;
  std::vector<std::uint8_t> bytes(data + 1, data + size);
  if (kind == 3 && bytes.size() >= paropt::kHeaderBytes) {
    // An attacker can fix the checksum; without this hardly any input would pass it.
    const std::uint32_t zero = 0;
    paropt::store(bytes.data() + 32, zero);
    paropt::store(bytes.data() + 32, paropt::crc32(bytes.data(), bytes.size()));
  }
  fuzz_message<float>(bytes);
  fuzz_message<double>(bytes);
  return 0;
}
