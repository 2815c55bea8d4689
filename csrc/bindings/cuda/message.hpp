// Whole messages, with the arguments of the native module. All wait for the GPU.
#pragma once

#include "bindings/cuda/memory.hpp"
#include "bindings/cuda/ranges.hpp"
#include "cuda/message.cuh"

namespace paropt::bindings {

// Let the answers for an array arrive. Outside a step, each call has waited for its own.
inline void await_answers(const Span& near) {
  if (Context& gpu = Call::context_of({near}); gpu.is_open()) gpu.wait();
}

inline py::array_t<std::uint8_t> download(const Span& bytes) {
  const py::array_t<std::uint8_t> found(bytes.size);
  read_span(bytes, found);
  if (bytes.size > 0) await_answers(bytes);
  return found;
}

// Write the values, the header and its checksum, and return the size of the message. The values may
// be in their place already.
inline std::size_t seal(const Span& out, const MessageHeader& header, const Span& values) {
  const Span message = out.part(0, header.message_bytes());
  const Span place = message.part(header.values_at());
  if (values.data != place.data) copy_span(values, place, false);
  std::uint8_t start[kHeaderBytes];
  write_header(start, header.codec, header.value_type, header.n, header.k, header.index_bytes);
  auto* const bytes = message.all<std::uint8_t>();
  Call({message}, Needs::kTables)([&](auto stream) {
    begin_upload(bytes, start, sizeof start, stream);
    cuda::crc32(bytes, message.size, kChecksumAt,
                reinterpret_cast<std::uint32_t*>(bytes + kChecksumAt), stream);
  });
  return message.size;
}

inline std::size_t encode_message(const Span& indices, const Span& values, std::uint64_t n,
                                  int codec, int type, const Span& out) {
  const std::uint64_t index_bytes = encode_indices(indices, n, codec, out.part(kHeaderBytes));
  const MessageHeader header = {
      kMessageVersion, codec_of(codec), value_type_of(type), n, indices.size, index_bytes, 0};
  fill_span(out.part(kHeaderBytes + index_bytes, header.padding()), 0);
  return seal(out, header, values);
}

inline std::size_t encode_full_message(const Span& values, std::uint64_t n, int type,
                                       const Span& out) {
  return seal(out, {kMessageVersion, Codec::full, value_type_of(type), n, n, 0, 0}, values);
}

inline MessageHeader header_of(const Span& data) {
  const auto start = download(data.part(0, std::min(kHeaderBytes, data.bytes())));
  return paropt::read_header(start.data(), data.bytes());
}

// The four bytes from `hole` on count as zero.
inline std::uint32_t checksum(const Span& data, std::size_t hole) {
  std::uint32_t found = 0;
  Call call({data}, Needs::kWaits);
  call([&](auto stream) {
    auto* const room = static_cast<std::uint32_t*>(call.gpu.workspace(sizeof found));
    cuda::crc32(data.all<std::uint8_t>(), data.bytes(), hole, room, stream);
    copy(&found, room, sizeof found, stream);
  });
  return found;
}

// Check all but the indices, and return their bytes. Without `values`, nothing is written.
inline Span decode_values(const Span& data, const MessageHeader& header, const Span& values) {
  check_checksum(checksum(data, kChecksumAt), header);
  const Span padding = data.part(kHeaderBytes + header.index_bytes, header.padding());
  check_padding(download(padding).data(), header);
  read_values(data.part(header.values_at()), static_cast<int>(header.value_type), header.k, values);
  return data.part(kHeaderBytes, header.index_bytes);
}

inline void decode_message(const Span& data, const Span& indices, const Span& values) {
  const MessageHeader header = header_of(data);
  const Span encoded = decode_values(data, header, values);
  decode_indices(encoded, header.n, static_cast<int>(header.codec), indices);
}

// Add messages to a whole vector with one wait, or else throw the fault of the first invalid one.
inline void add_messages(const std::vector<Message>& messages, const Span& dense, double scale) {
  const py::array_t<std::int64_t> answer = add_to_ranges(messages, dense, scale, {});
  await_answers(dense);
  if (*answer.data() < 0) return;
  const Span& data = messages[*answer.data()].first;
  const MessageHeader header = header_of(data);
  check_fits(header, dense.size, dense.type == 'd');
  const Span encoded = decode_values(data, header, {});
  validate_indices(encoded, header.n, header.k, static_cast<int>(header.codec));
  throw FormatError("a message differs from the header that was announced");
}

inline void decode_add_message(const Span& data, const Span& dense, double scale) {
  const MessageHeader h = header_of(data);
  if (h.k > std::uint64_t{1} << 34) {
    throw std::invalid_argument("k must be at most 2^34 on the GPU, got " + std::to_string(h.k));
  }
  const Fields fields = {h.n, h.k, h.index_bytes, static_cast<std::uint64_t>(h.codec),
                         static_cast<std::uint64_t>(h.value_type)};
  add_messages({{data, fields}}, dense, scale);
}

inline void bind_message(py::module_& m) {
  m.def("encode_message", &encode_message);
  m.def("encode_full_message", &encode_full_message);
  m.def("read_header", [](const Span& data) {
    const MessageHeader h = header_of(data);
    return py::make_tuple(h.version, static_cast<int>(h.codec), static_cast<int>(h.value_type), h.n,
                          h.k, h.index_bytes, h.checksum);
  });
  m.def("checksum", &checksum, py::arg("data"), py::arg("hole") = kChecksumAt);
  m.def("decode_message", &decode_message);
  m.def("add_messages", &add_messages);
  m.def("decode_add_message", &decode_add_message);
}

}  // namespace paropt::bindings
