// Python bindings of the CUDA kernels: they release the GIL and select the device of the arrays.
//
// Arrays are addresses in device memory, 0 for none. The callers in paropt_hpc/kernels have checked
// them. The type of an array is given by the letter of its NumPy dtype. Without kWaits, a function
// leaves its result in the workspace, returns at once, and has `begin_` before its name in Python.

#include <cuda_runtime.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <array>
#include <cstdint>
#include <string>
#include <tuple>
#include <type_traits>
#include <utility>
#include <vector>

#include "base/common.hpp"
#include "cuda/capture.hpp"
#include "cuda/delta.cuh"
#include "cuda/device.hpp"
#include "cuda/few_bits.cuh"
#include "cuda/gossip.cuh"
#include "cuda/index_codec.cuh"
#include "cuda/low_rank.cuh"
#include "cuda/message.cuh"
#include "cuda/pack.cuh"
#include "cuda/quantize.cuh"
#include "cuda/reduce.cuh"
#include "cuda/sketch.cuh"
#include "cuda/sum_rows.cuh"
#include "cuda/topk.cuh"
#include "cuda/topk_ranges.cuh"

namespace py = pybind11;

namespace {

using Address = std::uintptr_t;
using paropt::CurrentDevice;
namespace delta = paropt::delta;
namespace gossip = paropt::cuda::gossip;
namespace ranges = paropt::cuda::ranges;

template <class T>
T* at(Address address) {
  return reinterpret_cast<T*>(address);
}

// While it exists, the device of some memory is the current one and the GIL is released.
class OnDevice {
 public:
  explicit OnDevice(Address memory) : device_(paropt::device_of(at<void>(memory))) {}

 private:
  py::gil_scoped_release release_;
  CurrentDevice device_;
};

void refuse_capture(Address stream) { paropt::refuse_capture(at<void>(stream)); }

Address allocate(std::size_t bytes, int device) {
  const CurrentDevice on(device);
  return reinterpret_cast<Address>(paropt::allocate(bytes));
}

// Call f with a null pointer of the type for a dtype letter.
template <class F>
auto with_float(char letter, F f) {
  if (letter == 'f') return f(static_cast<float*>(nullptr));
  if (letter == 'd') return f(static_cast<double*>(nullptr));
  if (letter == 'e') return f(static_cast<paropt::Float16*>(nullptr));
  if (letter == 'E') return f(static_cast<paropt::BFloat16*>(nullptr));
  throw py::type_error(std::string("unknown float type: ") + letter);
}

template <class F>
auto with_index(bool wide, F f) {
  return wide ? f(static_cast<std::uint64_t*>(nullptr)) : f(static_cast<std::uint32_t*>(nullptr));
}

template <class F>
auto with_value(char letter, F f) {
  return letter == 'd' ? f(static_cast<double*>(nullptr)) : f(static_cast<float*>(nullptr));
}

template <class T>
using Pointee = std::remove_pointer_t<T>;

template <class F>
void with_gradient(char letter, F f) {
  if (letter == 'f') return f(static_cast<float*>(nullptr));
  if (letter == 'd') return f(static_cast<double*>(nullptr));
  letter == 'e' ? f(static_cast<paropt::Float16*>(nullptr))
                : f(static_cast<paropt::BFloat16*>(nullptr));
}

void few_bits_encode(char type, Address gradient, std::size_t n, Address residual, Address square,
                     int bits, Address out, Address stream) {
  const OnDevice device(square);
  with_gradient(type, [=](auto* t) {
    paropt::cuda::few_bits_encode(at<const Pointee<decltype(t)>>(gradient), n,
                                  at<std::uint16_t>(residual), at<const std::uint16_t>(square),
                                  bits, at<std::uint8_t>(out), at<CUstream_st>(stream));
  });
}

void few_bits_combine(Address messages, std::size_t count, Address residual, Address square,
                      std::size_t rows, int bits, Address out, Address stream) {
  const OnDevice device(square);
  paropt::cuda::few_bits_combine({at<const std::uint8_t>(messages), count},
                                 at<std::uint16_t>(residual), at<const std::uint16_t>(square), rows,
                                 bits, at<std::uint8_t>(out), at<CUstream_st>(stream));
}

void few_bits_decode(Address messages, std::size_t count, Address square, int bits, float rate,
                     float surge, char type, Address gradient, std::size_t n, Address stream) {
  const OnDevice device(square);
  with_gradient(type, [=](auto* t) {
    paropt::cuda::few_bits_decode({at<const std::uint8_t>(messages), count},
                                  at<std::uint16_t>(square), bits, {rate, surge},
                                  at<Pointee<decltype(t)>>(gradient), n, at<CUstream_st>(stream));
  });
}

// An array: its type, address and number of entries.
using ArrayAddress = std::tuple<char, Address, std::size_t>;

template <bool kPacks>
void move_arrays(const std::vector<ArrayAddress>& arrays, char type, Address vector,
                 Address workspace, Address stream) {
  const OnDevice device(workspace);
  std::vector<paropt::cuda::Piece> pieces;
  std::size_t begin = 0;
  for (const auto& [letter, data, size] : arrays) {
    if (size > 0) pieces.push_back({at<void>(data), begin, begin + size, letter});
    begin += size;
  }
  with_float(type, [&](auto* t) {
    using T = Pointee<decltype(t)>;
    const auto move = kPacks ? paropt::cuda::pack<T> : paropt::cuda::unpack<T>;
    move(pieces, at<T>(vector), at<void>(workspace), at<CUstream_st>(stream));
  });
}

// The fields of delta::Senders and of delta::Encoder, and the two squares with their update.
using GivenSenders = std::tuple<Address, std::size_t, Address, Address, std::size_t, std::size_t>;
using GivenEncoder = std::tuple<Address, Address, Address, Address, Address, bool>;
using GivenSquares = std::tuple<Address, Address, float, float>;

template <class T>
delta::Senders<T> senders_of(const GivenSenders& given) {
  const auto [messages, count, others, own, position, rows] = given;
  return {at<std::uint8_t>(messages), count, at<T>(others), at<T>(own), position, rows};
}

template <class T>
delta::Encoder<T> encoder_of(const GivenEncoder& given) {
  const auto [copy, error, square, out, new_error, keeps_errors] = given;
  return {at<T>(copy),           at<delta::Half<T>>(error),     at<std::uint16_t>(square),
          at<std::uint8_t>(out), at<delta::Half<T>>(new_error), keeps_errors};
}

void delta_encode(char type, Address source, std::size_t n, const GivenEncoder& encoder,
                  Address stream) {
  with_value(type, [&](auto* t) {
    using T = Pointee<decltype(t)>;
    const OnDevice device(source);
    paropt::cuda::delta_encode(at<T>(source), n, encoder_of<T>(encoder), at<CUstream_st>(stream));
  });
}

void delta_combine(char type, const GivenSenders& senders, const GivenEncoder& encoder,
                   Address stream) {
  with_value(type, [&](auto* t) {
    using T = Pointee<decltype(t)>;
    const OnDevice device(std::get<0>(encoder));
    paropt::cuda::delta_combine(senders_of<T>(senders), encoder_of<T>(encoder),
                                at<CUstream_st>(stream));
  });
}

void delta_decode(char type, const GivenSenders& senders, const GivenSquares& given, Address target,
                  std::size_t n, Address stream) {
  const auto [before, after, rate, surge] = given;
  const delta::Squares squares = {
      at<std::uint16_t>(before), at<std::uint16_t>(after), {rate, surge}};
  with_value(type, [&](auto* t) {
    using T = Pointee<decltype(t)>;
    const OnDevice device(target);
    paropt::cuda::delta_decode(senders_of<T>(senders), squares, at<T>(target), n,
                               at<CUstream_st>(stream));
  });
}

void delta_apply(char type, Address message, Address square, std::size_t rows, Address copy,
                 Address stream) {
  with_value(type, [&](auto* t) {
    const OnDevice device(copy);
    paropt::cuda::delta_apply(at<std::uint8_t>(message), at<std::uint16_t>(square), rows,
                              at<Pointee<decltype(t)>>(copy), at<CUstream_st>(stream));
  });
}

// The type and the fields of gossip::Vectors, and the fields of each gossip::Neighbor.
using GossipVectors = std::tuple<char, Address, Address, Address, std::size_t>;
using GossipNeighbors = std::vector<std::tuple<Address, Address, double>>;

// Call f with the vectors and a zero of their type, on their device, unless they are empty.
template <class F>
void with_vectors(const GossipVectors& vectors, F f) {
  with_value(std::get<char>(vectors), [&](auto* t) {
    using T = Pointee<decltype(t)>;
    const auto [type, params, own, velocity, n] = vectors;
    if (n == 0) return;
    const OnDevice device(params);
    f(gossip::Vectors<T>{at<T>(params), at<T>(own), at<T>(velocity), n}, T{});
  });
}

std::vector<gossip::Neighbor> neighbors_of(const GossipNeighbors& given) {
  std::vector<gossip::Neighbor> neighbors;
  for (const auto& [copy, message, weight] : given) {
    neighbors.push_back({at<void>(copy), at<const std::uint8_t>(message), weight});
  }
  return neighbors;
}

void gossip_extrapolate(const GossipVectors& vectors, double momentum, Address stream) {
  with_vectors(vectors, [&](auto v, auto zero) {
    gossip::extrapolate<decltype(zero)>(v, momentum, at<CUstream_st>(stream));
  });
}

void gossip_publish(const GossipVectors& vectors, double momentum, double share, int bits,
                    Address message, Address counts, Address stream) {
  with_vectors(vectors, [&](auto v, auto zero) {
    gossip::publish<decltype(zero)>(v, momentum, share, bits, at<std::uint8_t>(message),
                                    at<void>(counts), at<CUstream_st>(stream));
  });
}

void gossip_pull(const GossipVectors& vectors, int bits, const GossipNeighbors& neighbors,
                 double retention, Address workspace, Address stream) {
  with_vectors(vectors, [&](auto v, auto zero) {
    gossip::pull<decltype(zero)>(v, bits, neighbors_of(neighbors), retention, at<void>(workspace),
                                 at<CUstream_st>(stream));
  });
}

// `vectors` are the seven of gossip::Tracking, and `factors` its numbers.
void gossip_track(char type, const std::array<Address, 7>& vectors, std::size_t n, int bits,
                  const std::vector<std::tuple<Address, Address, Address, double>>& given,
                  const std::array<double, 8>& factors, bool sends, Address workspace,
                  Address stream) {
  if (n == 0) return;
  std::vector<gossip::Member> members;
  for (const auto& [copy, square, message, weight] : given) {
    members.push_back(
        {at<void>(copy), at<std::uint16_t>(square), at<std::uint8_t>(message), weight});
  }
  with_value(type, [&](auto* t) {
    using T = Pointee<decltype(t)>;
    const auto v = [&](int i) { return at<T>(vectors[i]); };
    const auto& f = factors;
    const OnDevice device(vectors[0]);
    gossip::track<T>({v(0), v(1), v(2), v(3), v(4), v(5), v(6), n, f[0], f[1], f[2], f[3], f[4],
                      f[5], f[6], f[7], sends},
                     bits, members, at<void>(workspace), at<CUstream_st>(stream));
  });
}

void gossip_settle(const GossipVectors& vectors, double inverse, Address stream) {
  with_vectors(vectors, [&](auto v, auto zero) {
    gossip::settle<decltype(zero)>(v, inverse, at<CUstream_st>(stream));
  });
}

void weighted_sum(const GossipVectors& vectors, double own_weight, const GossipNeighbors& neighbors,
                  Address workspace, Address stream) {
  with_vectors(vectors, [&](auto v, auto zero) {
    gossip::weighted_sum<decltype(zero)>(v, own_weight, neighbors_of(neighbors),
                                         at<void>(workspace), at<CUstream_st>(stream));
  });
}

void keep_finite(const GossipVectors& vectors, Address stream) {
  with_vectors(vectors,
               [&](auto v, auto) { gossip::keep_finite(v.params, v.n, at<CUstream_st>(stream)); });
}

void low_rank_launch(const std::string& name, unsigned blocks, const std::string& argument,
                     int device, Address stream) {
  const CurrentDevice on(device);
  const paropt::cuda::NamedLaunch call = {name, blocks, argument, at<CUstream_st>(stream)};
  if (!paropt::cuda::launch_on_matrices(call) && !paropt::cuda::launch_on_messages(call)) {
    throw py::value_error("no kernel " + name + " takes an argument of this size");
  }
}

std::size_t topk_workspace(char type, std::size_t n, std::size_t k) {
  return with_float(
      type, [=](auto* t) { return paropt::cuda::topk_workspace<Pointee<decltype(t)>>(n, k); });
}

std::size_t topk(char type, bool wide, Address gradient, Address residual, std::size_t n,
                 std::size_t k, Address indices, Address values, Address workspace,
                 Address stream) {
  const OnDevice device(workspace);
  refuse_capture(stream);
  return with_float(type, [=](auto* t) {
    using T = Pointee<decltype(t)>;
    return paropt::cuda::topk(at<const T>(gradient), at<T>(residual), n, k,
                              {at<void>(indices), wide}, at<T>(values), at<void>(workspace),
                              at<CUstream_st>(stream));
  });
}

std::pair<std::size_t, std::size_t> count_at_least(char type, Address gradient, Address residual,
                                                   std::size_t n, std::uint64_t key,
                                                   Address workspace, Address stream) {
  const OnDevice device(workspace);
  refuse_capture(stream);
  const auto s = at<CUstream_st>(stream);
  with_float(type, [=](auto* t) {
    using T = Pointee<decltype(t)>;
    paropt::cuda::count_at_least(at<const T>(gradient), at<T>(residual), n, key,
                                 at<void>(workspace), s);
  });
  const auto [k, nonfinite] = paropt::cuda::reached(at<void>(workspace), s);
  return {k, nonfinite};
}

void take_at_least(char type, bool wide, Address acc, bool clear, std::size_t n, std::uint64_t key,
                   std::size_t k, Address indices, Address values, Address workspace,
                   Address stream) {
  const OnDevice device(workspace);
  with_float(type, [=](auto* t) {
    using T = Pointee<decltype(t)>;
    paropt::cuda::take_at_least(at<const T>(acc), at<T>(clear ? acc : 0), n, key, k,
                                {at<void>(indices), wide}, at<T>(values), at<void>(workspace),
                                at<CUstream_st>(stream));
  });
}

void add(char type, Address out, Address array, std::size_t n, Address stream) {
  if (n == 0) return;
  const OnDevice device(out);
  with_value(type, [=](auto* t) {
    using T = Pointee<decltype(t)>;
    paropt::cuda::add(at<T>(out), at<const T>(array), n, at<CUstream_st>(stream));
  });
}

void divide(char type, Address values, double divisor, std::size_t n, Address stream) {
  if (n == 0) return;
  const OnDevice device(values);
  with_value(type, [=](auto* t) {
    using T = Pointee<decltype(t)>;
    paropt::cuda::divide(at<T>(values), static_cast<T>(divisor), n, at<CUstream_st>(stream));
  });
}

void flag_large(char type, Address values, std::size_t n, std::size_t stride, double limit,
                Address flag, Address stream) {
  if (n == 0) return;
  const OnDevice device(values);
  with_value(type, [=](auto* t) {
    using T = Pointee<decltype(t)>;
    paropt::cuda::flag_large(at<const T>(values), n, stride, static_cast<T>(limit), at<void>(flag),
                             at<CUstream_st>(stream));
  });
}

// The fields of Terms, from the stride on.
using Order = std::tuple<std::size_t, unsigned, unsigned, unsigned, unsigned>;

void sum_rows(char type, Address own, std::size_t n, Address rows, Order order, unsigned divisor,
              Address stream) {
  const OnDevice device(own);
  const auto [stride, count, place, first, step] = order;
  const paropt::cuda::Terms terms = {at<const char>(rows), stride, count, place, first, step};
  with_float(type, [=](auto* t) {
    using T = Pointee<decltype(t)>;
    paropt::cuda::sum_rows(at<T>(own), n, terms, divisor, at<CUstream_st>(stream));
  });
}

// Each row has the fields of a Fold.
void fold(const std::vector<std::array<std::size_t, 6>>& rows, char type, Address vector,
          Address scratch, Address results, Address workspace, Address stream) {
  const OnDevice device(vector);
  std::vector<paropt::cuda::Fold> folds;
  for (const auto& row : rows) folds.push_back({row[0], row[1], row[2], row[3], row[4], row[5]});
  with_value(type, [&](auto* t) {
    using T = Pointee<decltype(t)>;
    paropt::cuda::fold(folds, at<const T>(vector), at<T>(scratch), at<T>(results),
                       at<void>(workspace), at<CUstream_st>(stream));
  });
}

template <bool kWaits>
void scatter_add(char type, bool wide, Address dense, std::size_t n, Address indices,
                 Address values, std::size_t k, double scale, Address workspace, Address stream) {
  const OnDevice device(workspace);
  if (kWaits) refuse_capture(stream);
  const auto s = at<CUstream_st>(stream);
  with_value(type, [=](auto* t) {
    with_index(wide, [=](auto* i) {
      using T = Pointee<decltype(t)>;
      using I = Pointee<decltype(i)>;
      paropt::cuda::scatter_add(at<T>(dense), n, at<const I>(indices), at<const T>(values), k,
                                static_cast<T>(scale), at<void>(workspace), s);
    });
  });
  if (kWaits) paropt::cuda::check_scatter(at<void>(workspace), s);
}

paropt::Codec codec_of(int id) {
  constexpr int kLast = static_cast<int>(paropt::Codec::full);  // packed has no GPU kernel
  if (id < 1 || id > kLast) throw py::value_error("codec must be from 1 to 5");
  return static_cast<paropt::Codec>(id);
}

paropt::ValueType value_type_of(int id) {
  if (id < 1 || id > paropt::kValueTypes) throw py::value_error("value type must be from 1 to 8");
  return static_cast<paropt::ValueType>(id);
}

std::size_t codec_workspace(std::uint64_t n, std::size_t k, int codec) {
  return paropt::cuda::codec_workspace(n, k, codec_of(codec));
}

std::uint64_t rice_bytes(bool wide, Address indices, std::size_t k, std::uint64_t n,
                         Address workspace, Address stream) {
  const OnDevice device(workspace);
  refuse_capture(stream);
  const auto s = at<CUstream_st>(stream);
  with_index(wide, [=](auto* i) {
    using I = Pointee<decltype(i)>;
    paropt::cuda::plan_rice(at<const I>(indices), k, n, at<void>(workspace), s);
  });
  return paropt::cuda::rice_bytes(at<void>(workspace), s);
}

template <bool kWaits>
std::uint64_t encode_indices(bool wide, Address indices, std::size_t k, std::uint64_t n, int codec,
                             Address out, Address workspace, Address stream) {
  const paropt::Codec c = codec_of(codec);
  const OnDevice device(workspace);
  if (kWaits) refuse_capture(stream);
  const auto s = at<CUstream_st>(stream);
  with_index(wide, [=](auto* i) {
    using I = Pointee<decltype(i)>;
    paropt::cuda::encode_indices(at<const I>(indices), k, n, c, at<std::uint8_t>(out),
                                 at<void>(workspace), s);
  });
  return kWaits ? paropt::cuda::encoded_bytes(at<void>(workspace), s) : 0;
}

void decode_indices(bool wide, Address data, std::size_t size, std::uint64_t n, std::size_t k,
                    int codec, Address out, Address workspace, Address stream) {
  const paropt::Codec c = codec_of(codec);
  const OnDevice device(workspace);
  refuse_capture(stream);
  const auto s = at<CUstream_st>(stream);
  with_index(wide, [=](auto* i) {
    using I = Pointee<decltype(i)>;
    paropt::cuda::decode_indices(at<const std::uint8_t>(data), size, n, k, c, at<I>(out),
                                 at<void>(workspace), s);
  });
  paropt::cuda::check_decoded(at<void>(workspace), s);
}

void validate_indices(Address data, std::size_t size, std::uint64_t n, std::size_t k, int codec,
                      Address workspace, Address stream) {
  const paropt::Codec c = codec_of(codec);
  const OnDevice device(workspace);
  refuse_capture(stream);
  const auto s = at<CUstream_st>(stream);
  paropt::cuda::validate_indices(at<const std::uint8_t>(data), size, n, k, c, at<void>(workspace),
                                 s);
  paropt::cuda::check_decoded(at<void>(workspace), s);
}

std::pair<std::size_t, std::size_t> quantize(Address values, Address residual, std::size_t count,
                                             int type, std::uint64_t seed, Address out,
                                             Address workspace, Address stream) {
  const paropt::ValueType t = value_type_of(type);
  const OnDevice device(workspace);
  refuse_capture(stream);
  const auto s = at<CUstream_st>(stream);
  paropt::cuda::quantize(t, at<const float>(values), at<float>(residual), count, seed,
                         at<std::uint8_t>(out), at<void>(workspace), s);
  const paropt::QuantizeCounts counts = paropt::cuda::quantize_counts(at<void>(workspace), s);
  return {counts.saturated, counts.nonfinite};
}

void dequantize(Address data, int type, std::size_t count, Address out, Address stream) {
  if (count == 0) return;
  const paropt::ValueType t = value_type_of(type);
  const OnDevice device(out);
  paropt::cuda::dequantize(t, at<const std::uint8_t>(data), count, at<float>(out),
                           at<CUstream_st>(stream));
}

void validate_values(Address data, int type, std::size_t count, Address stream) {
  if (count == 0) return;
  const paropt::ValueType t = value_type_of(type);
  const OnDevice device(data);
  paropt::cuda::validate_values(t, at<const std::uint8_t>(data), count, at<CUstream_st>(stream));
}

void crc32(Address data, std::size_t size, std::size_t hole, Address crc, Address stream) {
  const OnDevice device(crc);
  paropt::cuda::crc32(at<const std::uint8_t>(data), size, hole, at<std::uint32_t>(crc),
                      at<CUstream_st>(stream));
}

// A table arrives as the bytes of its rows, whose fields all have 64 bits.
template <class Row>
std::vector<Row> rows_of(const std::string& table) {
  if (table.empty() || table.size() % sizeof(Row) != 0) {
    throw py::value_error("a table must have rows of " + std::to_string(sizeof(Row)) + " bytes");
  }
  std::vector<Row> rows(table.size() / sizeof(Row));
  table.copy(reinterpret_cast<char*>(rows.data()), table.size());
  return rows;
}

// These two run on the current device.
std::size_t encode_ranges(char type, const std::string& table, int values,
                          std::tuple<double, double, double, double> numbers, Address workspace,
                          Address stream) {
  const auto [density, overshoot, push, weight] = numbers;
  const ranges::Rule rule = {value_type_of(values), density, overshoot, push, weight};
  const auto encode = type == 'd' ? ranges::encode<double> : ranges::encode<float>;
  return encode(rows_of<ranges::Source>(table), rule, at<void>(workspace), at<CUstream_st>(stream));
}

std::size_t add_to_ranges(char type, const std::string& table, double scale, Address workspace,
                          Address stream) {
  const auto add = type == 'd' ? ranges::add<double> : ranges::add<float>;
  return add(rows_of<ranges::Arrival>(table), scale, at<void>(workspace), at<CUstream_st>(stream));
}

void copy_to_device(Address to, const py::buffer& from, Address stream) {
  const py::buffer_info info = from.request();
  const auto bytes = static_cast<std::size_t>(info.size * info.itemsize);
  if (bytes == 0) return;
  const OnDevice device(to);
  paropt::copy(at<void>(to), info.ptr, bytes, at<void>(stream));
}

void copy_to_host(const py::buffer& to, Address from, Address stream) {
  const py::buffer_info info = to.request(true);
  const auto bytes = static_cast<std::size_t>(info.size * info.itemsize);
  if (bytes == 0) return;
  const OnDevice device(from);
  paropt::copy(info.ptr, at<void>(from), bytes, at<void>(stream));
}

void copy(Address to, Address from, std::size_t bytes, Address stream) {
  if (bytes == 0) return;
  const OnDevice device(to);
  paropt::copy_on_device(at<void>(to), at<void>(from), bytes, at<void>(stream));
}

void fill(Address to, int value, std::size_t bytes, Address stream) {
  if (bytes == 0) return;
  const OnDevice device(to);
  paropt::fill(at<void>(to), value, bytes, at<void>(stream));
}

// Between pinned memory of the host and a device, in either direction.
void begin_copy(Address to, Address from, std::size_t bytes, Address stream) {
  if (bytes > 0) paropt::begin_copy(at<void>(to), at<void>(from), bytes, at<void>(stream));
}

void begin_upload(Address to, const std::string& bytes, Address stream) {
  const OnDevice device(to);
  paropt::begin_upload(at<void>(to), bytes.data(), bytes.size(), at<void>(stream));
}

std::tuple<std::string, int, int, std::size_t, std::string> device_info(int device) {
  const paropt::DeviceInfo info = paropt::device_info(device);
  return {info.name, info.major, info.minor, info.bytes, info.uuid};
}

// Pinned host memory, as a Python buffer of bytes that is freed with its last user. Allocating and
// freeing may wait for the GPU, and that for a callback which needs the GIL.
class PinnedMemory {
 public:
  explicit PinnedMemory(std::size_t bytes) : bytes_(bytes) {
    const py::gil_scoped_release release;
    device_ = paropt::current_device();
    memory_ = paropt::allocate_pinned(bytes > 0 ? bytes : 1);
  }
  ~PinnedMemory() {
    const py::gil_scoped_release release;
    try {
      const CurrentDevice on(device_);
      paropt::deallocate_pinned(memory_);
    } catch (const std::runtime_error&) {  // at exit the runtime may be gone already
    }
  }
  PinnedMemory(const PinnedMemory&) = delete;
  PinnedMemory& operator=(const PinnedMemory&) = delete;

  py::buffer_info buffer() {
    return {static_cast<std::uint8_t*>(memory_), static_cast<py::ssize_t>(bytes_)};
  }

 private:
  int device_;  // whose context owns the memory
  std::size_t bytes_;
  void* memory_;
};

void translate_error(std::exception_ptr pointer) {
  try {
    std::rethrow_exception(pointer);
  } catch (const paropt::FormatError& error) {
    const py::object type = py::module_::import("paropt_hpc.errors").attr("MessageError");
    py::set_error(type, error.what());
  } catch (const paropt::CaptureError& error) {
    py::set_error(py::module_::import("paropt_hpc.errors").attr("ConfigError"), error.what());
  }
}

}  // namespace

PYBIND11_MODULE(_cuda, m, py::mod_gil_not_used()) {
  m.doc() = "CUDA kernels; importable without a GPU, where device_count() is 0.";
  py::register_local_exception_translator(&translate_error);
  const auto unlocked = py::call_guard<py::gil_scoped_release>();
  m.def("device_count", &paropt::device_count, unlocked,
        "Number of CUDA devices, 0 without a GPU or driver.");
  m.def("why_no_device", &paropt::why_no_device, unlocked,
        "The runtime's reason why there is no device; empty if there is one.");
  m.def("device_info", &device_info, unlocked, py::arg("device"),
        "Name, compute capability (major, minor), bytes of memory, UUID.");
  m.def("current_device", &paropt::current_device, unlocked);
  m.def("set_device", &paropt::set_device, unlocked, py::arg("device"));
  m.def("restore_device", &paropt::restore_device, unlocked, py::arg("device"));
  m.def(
      "device_of", [](Address address) { return paropt::device_of(at<void>(address)); }, unlocked,
      py::arg("address"));
  m.def("allocate", &allocate, unlocked, py::arg("bytes"), py::arg("device"));
  m.def(
      "deallocate", [](Address address) { paropt::deallocate(at<void>(address)); }, unlocked,
      py::arg("address"));
  py::class_<PinnedMemory>(m, "PinnedMemory", py::buffer_protocol())
      .def(py::init<std::size_t>(), py::arg("bytes"))
      .def_buffer(&PinnedMemory::buffer);
  m.def(
      "create_stream",
      [](int device) { return reinterpret_cast<Address>(paropt::create_stream(device)); }, unlocked,
      py::arg("device"), "A stream that does not wait for the default stream.");
  m.def(
      "destroy_stream", [](Address stream) { paropt::destroy_stream(at<void>(stream)); }, unlocked,
      py::arg("stream"));
  m.def("begin_copy", &begin_copy, unlocked, py::arg("to"), py::arg("address"), py::arg("bytes"),
        py::arg("stream"),
        "Copy from or to pinned memory, in order on the stream; return at once.");
  m.def("begin_upload", &begin_upload, py::arg("to"), py::arg("bytes"), py::arg("stream"),
        "Copy a few bytes to a device, in order on the stream; return at once.");
  m.def(
      "synchronize", [](Address stream) { paropt::synchronize(at<void>(stream)); }, unlocked,
      py::arg("stream"));
  m.def("refuse_capture", &refuse_capture, unlocked, py::arg("stream"),
        "Raise ConfigError if a CUDA graph is capturing a stream of the current device.");
  m.def(
      "order",
      [](Address waiting, Address other) { paropt::order(at<void>(waiting), at<void>(other)); },
      unlocked, py::arg("waiting"), py::arg("other"));
  m.def("copy_to_device", &copy_to_device, py::arg("to"), py::arg("array"), py::arg("stream"));
  m.def("copy_to_host", &copy_to_host, py::arg("array"), py::arg("address"), py::arg("stream"));
  m.def("copy", &copy, py::arg("to"), py::arg("address"), py::arg("bytes"), py::arg("stream"));
  m.def("fill", &fill, py::arg("to"), py::arg("value"), py::arg("bytes"), py::arg("stream"));
  m.def("topk_workspace", &topk_workspace);
  m.def("topk", &topk);
  m.def("count_at_least", &count_at_least);
  m.def("take_at_least", &take_at_least);
  m.def("add", &add);
  m.def("divide", &divide);
  m.def("flag_large", &flag_large);
  m.def("sum_rows", &sum_rows);
  m.attr("FOLD_WORKSPACE") = sizeof(paropt::cuda::Fold);
  m.def("fold", &fold);
  m.def("few_bits_encode", &few_bits_encode);
  m.def("few_bits_combine", &few_bits_combine);
  m.def("few_bits_decode", &few_bits_decode);
  m.def("delta_encode", &delta_encode);
  m.def("delta_combine", &delta_combine);
  m.def("delta_decode", &delta_decode);
  m.def("delta_apply", &delta_apply);
  m.attr("PIECE_WORKSPACE") = sizeof(paropt::cuda::Piece);
  m.def("pack", &move_arrays<true>);
  m.def("unpack", &move_arrays<false>);
  m.attr("NEIGHBOR_WORKSPACE") = sizeof(gossip::Neighbor);
  m.def("gossip_extrapolate", &gossip_extrapolate);
  m.def("gossip_publish", &gossip_publish);
  m.def("gossip_pull", &gossip_pull);
  m.attr("MEMBER_WORKSPACE") = sizeof(gossip::Member);
  m.def("gossip_track", &gossip_track);
  m.def("gossip_settle", &gossip_settle);
  m.def("weighted_sum", &weighted_sum);
  m.def("keep_finite", &keep_finite);
  m.def("low_rank_launch", &low_rank_launch, unlocked);
  m.attr("SCATTER_WORKSPACE") = paropt::cuda::kScatterWorkspace;
  m.def("scatter_add", &scatter_add<true>);
  m.def("begin_scatter_add", &scatter_add<false>);
  m.attr("CODEC_BYTES_AT") = paropt::cuda::kEncodedBytesAt;
  m.def("codec_workspace", &codec_workspace);
  m.def("rice_bytes", &rice_bytes);
  m.def("encode_indices", &encode_indices<true>);
  m.def("begin_encode_indices", &encode_indices<false>);
  m.def("decode_indices", &decode_indices);
  m.def("validate_indices", &validate_indices);
  m.attr("QUANTIZE_WORKSPACE") = paropt::cuda::kQuantizeWorkspace;
  m.def("quantize", &quantize);
  m.def("dequantize", &dequantize);
  m.def("validate_values", &validate_values);
  m.def("crc32", &crc32);
  m.def("encode_ranges", &encode_ranges, unlocked);
  m.def("add_to_ranges", &add_to_ranges, unlocked);
}
