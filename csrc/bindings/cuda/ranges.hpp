// The messages of Top-k for a table of ranges. Nothing waits here: both functions return an answer.
#pragma once

#include "bindings/cuda/sparse.hpp"
#include "cuda/topk_ranges.cuh"
#include "kernels/common/message_header.hpp"

namespace paropt::bindings {

namespace ranges = cuda::ranges;

// The table of `ranges::Blocks`, which is empty without scales, and the number of blocks.
using Borders = std::pair<Span, std::size_t>;

inline ranges::Blocks blocks_of(const Borders& borders) {
  return {borders.first.first<const std::size_t>(borders.second + 1, true), borders.second};
}

// Gradient, residual, mean squares and the dot products of the blocks; then their borders, k, the
// seed, and the message from its header on.
using Source = std::tuple<std::array<Span, 4>, Borders, std::size_t, std::uint64_t, Span>;

// Let run(workspace, stream) enqueue kernels, and copy the start of their workspace to an answer.
template <class F>
void with_answer(const std::vector<Span>& arrays, const py::array& answer, F run) {
  Call call(arrays, Needs::kAnswers);
  const std::size_t bytes = answer.nbytes();
  void* const place = call.gpu.answer(answer);
  call([&](auto stream) {
    void* const workspace = call.gpu.workspace(run(nullptr, call.gpu, stream));
    run(workspace, call.gpu, stream);
    begin_copy(place, workspace, bytes, stream);
  });
}

// The answer has a `ranges::Encoded` for each range.
inline py::array encode_ranges(const std::vector<Source>& given, int values,
                               std::array<double, 4> numbers) {
  require(!given.empty(), "a table must have a row");
  std::vector<Span> arrays;
  std::vector<ranges::Source> table;
  for (const auto& [vectors, borders, k, seed, message] : given) {
    const auto& [gradient, residual, squares, dots] = vectors;
    arrays.insert(arrays.end(), {gradient, residual, squares, dots, borders.first, message});
    table.push_back({gradient.data, residual.first<char>(gradient.bytes()), gradient.size, k, seed,
                     message.all<std::uint8_t>(), blocks_of(borders),
                     squares.first<double>(borders.second, true),
                     reinterpret_cast<DotProducts*>(dots.first<double>(2 * borders.second, true))});
  }
  const auto [density, overshoot, push, weight] = numbers;
  const ranges::Rule rule = {value_type_of(values), density, overshoot, push, weight};
  const auto encode = arrays[0].type == 'd' ? ranges::encode<double> : ranges::encode<float>;
  const py::array_t<std::int64_t> answer({table.size(), sizeof(ranges::Encoded) / 8});
  with_answer(arrays, answer, [&](void* workspace, Context&, auto stream) {
    return encode(table, rule, workspace, stream);
  });
  return answer;
}

// A `topk_async.Message` and a `topk_async.Range`.
using Fields = std::array<std::uint64_t, 5>;
using Message = std::pair<Span, Fields>;
using Range = std::tuple<std::size_t, std::size_t, std::size_t, Borders>;

// Check the fields as if they were read from a message of this size.
inline MessageHeader checked_header(const Fields& fields, std::size_t size) {
  const auto [n, k, index_bytes, codec, values] = fields;
  std::uint8_t bytes[kHeaderBytes];
  write_header(bytes, static_cast<Codec>(codec), static_cast<ValueType>(values), n, k, index_bytes);
  const MessageHeader header = paropt::read_header(bytes, size);
  return codec_of(codec), value_type_of(values), header;
}

// Without `places`, each message is for the whole vector. The answer is -1, or the number of the
// first invalid message.
inline py::array add_to_ranges(const std::vector<Message>& messages, const Span& dense,
                               double scale, std::vector<Range> places) {
  if (places.empty()) places.assign(messages.size(), {0, dense.size, 0, {}});
  require(!places.empty() && places.size() == messages.size(), "each message needs a range");
  std::vector<Span> arrays = {dense};
  std::vector<ranges::Arrival> table;
  for (std::size_t i = 0; i < messages.size(); ++i) {
    const auto& [start, n, prefix, borders] = places[i];
    const auto& [data, f] = messages[i];
    const Span message = data.part(std::min(prefix, data.bytes()));
    check_fits(checked_header(f, message.size), n, dense.type == 'd' && prefix == 0);
    arrays.insert(arrays.end(), {message, borders.first});
    char* const entries = dense.part(start * dense.itemsize, n * dense.itemsize).data;
    table.push_back(
        {message.all<std::uint8_t>(), entries, n, f[1], f[2], f[3], f[4], blocks_of(borders)});
  }
  const auto add = dense.type == 'd' ? ranges::add<double> : ranges::add<float>;
  const py::array_t<std::int64_t> answer(std::vector<py::ssize_t>{});
  with_answer(arrays, answer, [&](void* workspace, Context& gpu, auto stream) {
    return add(table, scale, gpu.nonfinite(), workspace, stream);
  });
  return answer;
}

inline void bind_ranges(py::module_& m) {
  m.def("encode_ranges", &encode_ranges);
  m.def("add_to_ranges", &add_to_ranges);
}

}  // namespace paropt::bindings
