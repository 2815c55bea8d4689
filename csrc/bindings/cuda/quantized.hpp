// Few bits, delta encoding, and low rank.
#pragma once

#include <cmath>

#include "bindings/cuda/sparse.hpp"
#include "cuda/delta.cuh"
#include "cuda/few_bits.cuh"
#include "cuda/low_rank.cuh"
#include "kernels/quantization/few_bits.hpp"

namespace paropt::bindings {

using few_bits::kRow;

inline std::size_t record_bytes(int bits) {
  std::size_t bytes = 0;
  require(bits == 2 || bits == 3 || bits == 4 || bits == 8, "bits must be 2, 3, 4 or 8");
  few_bits::with_bits(bits,
                      [&](auto of) { bytes = few_bits::Layout<decltype(of)::value>::kBytes; });
  return bytes;
}

// The kernels read and write a message in words.
inline std::uint8_t* records_in(const Span& message, std::size_t bytes) {
  require(reinterpret_cast<Address>(message.data) % 4 == 0,
          "a message on a GPU must be aligned to 4 bytes; pass a copy and keep it");
  return message.first<std::uint8_t>(bytes);
}

// A gradient whose pieces each begin a row.
struct PiecesInRows {
  few_bits::Pieces pieces = {};
  std::size_t rows = 0;

  explicit PiecesInRows(const std::vector<Span>& arrays) {
    require(arrays.size() <= few_bits::kMaxPieces, "a gradient has too many pieces; join them");
    for (const Span& one : arrays) {
      require(one.type == arrays[0].type, "the pieces of a gradient must have one dtype");
      with_float(one, [&](auto zero) {
        pieces.at[pieces.count++] = {one.all<decltype(zero)>(), rows * kRow,
                                     rows * kRow + one.size};
      });
      rows += ceil_div(one.size, kRow);
    }
  }
};

inline std::vector<Span> joined(std::vector<Span> first, const std::vector<Span>& second) {
  first.insert(first.end(), second.begin(), second.end());
  return first;
}

inline few_bits::Messages messages_in(const Span& messages, std::size_t rows, int bits) {
  const std::size_t each = rows * record_bytes(bits);
  return {records_in(messages, each), messages.bytes() / each};
}

inline void few_bits_encode(const std::vector<Span>& pieces, const Span& residual,
                            const Span& square, int bits, const Span& out) {
  const PiecesInRows gradient(pieces);
  const std::size_t rows = gradient.rows, n = rows * kRow;
  if (rows == 0) return;
  Call(joined(pieces, {residual, square, out}), Needs::kPlain)([&](auto stream) {
    with_float(pieces[0], [&](auto zero) {
      cuda::few_bits_encode<decltype(zero)>(gradient.pieces, residual.first<std::uint16_t>(n, true),
                                            square.first<std::uint16_t>(n), bits,
                                            records_in(out, rows * record_bytes(bits)), stream);
    });
  });
}

inline void few_bits_combine(const Span& messages, const Span& residual, const Span& square,
                             int bits, const Span& out) {
  const std::size_t rows = square.size / kRow;
  if (rows == 0) return;
  Call({messages, residual, square, out}, Needs::kPlain)([&](auto stream) {
    cuda::few_bits_combine(messages_in(messages, rows, bits),
                           residual.first<std::uint16_t>(square.size, true),
                           square.all<std::uint16_t>(), rows, bits,
                           records_in(out, rows * record_bytes(bits)), stream);
  });
}

inline void few_bits_decode(const Span& messages, const Span& square, int bits, float rate,
                            const std::vector<Span>& pieces, float surge) {
  const PiecesInRows gradient(pieces);
  const std::size_t rows = gradient.rows;
  if (rows == 0) return;
  Call call(joined({messages, square}, pieces), Needs::kPlain);
  call([&](auto stream) {
    with_float(pieces[0], [&](auto zero) {
      cuda::few_bits_decode<decltype(zero)>(
          messages_in(messages, rows, bits), square.first<std::uint16_t>(rows * kRow), bits,
          {rate, surge}, gradient.pieces, call.gpu.nonfinite(), stream);
    });
  });
}

// Return the bytes of a message, if these are a gradient, its square and bytes; else 0.
inline std::size_t plain_message_bytes(const std::vector<Span>& v, int bits) {
  const bool fits = !v.empty() && std::strchr("fdeE", v[0].type) && v[1].type == 'H' &&
                    v[1].size == ceil_div(v[0].size, kRow) * kRow && v[2].type == 'B' &&
                    (bits == 2 || bits == 3 || bits == 4 || bits == 8);
  return fits ? v[1].size / kRow * record_bytes(bits) : 0;
}

// See `plain_vectors` for the next two.
inline bool try_few_bits_encode(py::handle gradient, py::handle residual, py::handle square,
                                int bits, py::handle out) {
  std::vector<py::handle> arrays = {gradient, square, out};
  if (!residual.is_none()) arrays.push_back(residual);
  const std::vector<Span> v = plain_vectors(arrays);
  const std::size_t bytes = plain_message_bytes(v, bits);
  if (bytes == 0 || v[2].size != bytes) return false;
  const Span kept = v.size() > 3 ? v[3] : Span();
  if (kept.size > 0 && (kept.type != 'H' || kept.size != v[1].size)) return false;
  return few_bits_encode({v[0]}, kept, v[1], bits, v[2]), true;
}

inline bool try_few_bits_decode(py::handle messages, py::handle square, int bits, float rate,
                                py::handle gradient, float surge) {
  const std::vector<Span> v = plain_vectors({gradient, square, messages});
  const std::size_t bytes = plain_message_bytes(v, bits);
  if (bytes == 0 || v[2].size % bytes != 0) return false;
  return few_bits_decode(v[2], v[1], bits, rate, {v[0]}, surge), true;
}

// The fields of `reference.delta.Senders`: messages, the others' copies, our own, and its position.
using Senders = std::tuple<Span, Span, Span, std::size_t>;

template <class T>
delta::Senders<T> senders_of(const Senders& given) {
  const auto& [messages, others, own, position] = given;
  require(own.size >= kRow, "a reference vector must have whole rows");
  const std::size_t count = 1 + others.size / own.size, rows = own.size / kRow;
  return {records_in(messages, count * rows * delta::Format<T>::kBytes),
          count,
          others.all<T>(),
          own.all<T>(),
          position,
          rows};
}

// Copy, error, square, out and new error.
using Encoder = std::array<Span, 5>;

template <class T>
delta::Encoder<T> encoder_of(const Encoder& given, std::size_t rows, bool keeps_errors) {
  const auto& [copy, error, square, out, new_error] = given;
  const std::size_t n = rows * kRow;
  return {copy.first<T>(n),
          error.first<delta::Half<T>>(n),
          square.first<std::uint16_t>(n),
          records_in(out, rows * delta::Format<T>::kBytes),
          new_error.first<delta::Half<T>>(n),
          keeps_errors};
}

inline void delta_encode(const Span& source, const Span& copy, const Span& error,
                         const Span& square, const Span& out, const Span& new_error, bool keeps) {
  Call call({source, copy, error, square, out, new_error}, Needs::kPlain);
  on_vector(call, source, [&](auto* x, auto stream) {
    const auto encoder = encoder_of<Entry<decltype(x)>>({copy, error, square, out, new_error},
                                                        ceil_div(source.size, kRow), keeps);
    cuda::delta_encode(x, source.size, encoder, stream);
  });
}

inline void delta_combine(const Senders& senders, const Span& copy, const Span& error,
                          const Span& square, const Span& out, const Span& new_error, bool keeps) {
  const auto& [messages, others, own, position] = senders;
  Call call({copy, error, square, out, new_error, messages, others, own}, Needs::kPlain);
  on_vector(call, copy, [&](auto* x, auto stream) {
    using T = Entry<decltype(x)>;
    const delta::Senders<T> of = senders_of<T>(senders);
    cuda::delta_combine(of, encoder_of<T>({copy, error, square, out, new_error}, of.rows, keeps),
                        stream);
  });
}

inline void delta_decode(const Senders& senders, const Span& square, float rate, float surge,
                         const Span& new_square, const Span& target) {
  const auto& [messages, others, own, position] = senders;
  Call call({target, square, new_square, messages, others, own}, Needs::kPlain);
  on_vector(call, target, [&](auto* x, auto stream) {
    const auto of = senders_of<Entry<decltype(x)>>(senders);
    const std::size_t n = of.rows * kRow;
    const delta::Squares squares = {
        square.first<std::uint16_t>(n), new_square.first<std::uint16_t>(n), {rate, surge}};
    cuda::delta_decode(of, squares, x, target.size, call.gpu.nonfinite(), stream);
  });
}

inline void delta_apply(const Span& message, const Span& square, const Span& copy) {
  const std::size_t rows = square.size / kRow;
  Call call({copy, message, square}, Needs::kPlain);
  on_vector(call, copy, [&](auto* x, auto stream) {
    using T = Entry<decltype(x)>;
    cuda::delta_apply(records_in(message, rows * delta::Format<T>::kBytes),
                      square.all<std::uint16_t>(), rows, copy.first<T>(rows * kRow), stream);
  });
}

// `near` gives the GPU and the stream.
inline void low_rank_launch(const std::string& name, unsigned blocks, const std::string& argument,
                            const Span& near) {
  Call({near}, Needs::kPlain)([&](auto stream) {
    const cuda::NamedLaunch call = {name, blocks, argument, stream};
    if (!cuda::launch_on_matrices(call) && !cuda::launch_on_messages(call)) {
      throw py::value_error("no kernel " + name + " takes an argument of this size");
    }
  });
}

inline void bind_quantized(py::module_& m) {
  using py::arg;
  m.def("few_bits_encode", &few_bits_encode);
  m.def("few_bits_combine", &few_bits_combine);
  m.def("few_bits_decode", &few_bits_decode, arg("messages"), arg("square"), arg("bits"),
        arg("rate"), arg("pieces"), arg("surge") = INFINITY);
  m.def("try_few_bits_encode", &try_few_bits_encode);
  m.def("try_few_bits_decode", &try_few_bits_decode);
  m.def("delta_encode", &delta_encode, arg("source"), arg("copy"), arg("error"), arg("square"),
        arg("out"), arg("new_error"), arg("keeps_errors") = false);
  m.def("delta_combine", &delta_combine, arg("senders"), arg("copy"), arg("error"), arg("square"),
        arg("out"), arg("new_error"), arg("keeps_errors") = false);
  m.def("delta_decode", &delta_decode);
  m.def("delta_apply", &delta_apply);
  m.def("low_rank_launch", &low_rank_launch);
}

}  // namespace paropt::bindings
