// Python bindings of the CPU kernels: they release the GIL and check only what could crash a
// kernel. The Python layer above makes the same checks first, with messages that name the remedy.
//
// The other parts of the module are headers: each translation unit would compile pybind11 again.

#include <pybind11/numpy.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstring>
#include <optional>
#include <string>
#include <type_traits>

#include "array_list.hpp"
#include "arrays.hpp"
#include "base/common.hpp"
#include "base/crowding.hpp"
#include "base/float_mode.hpp"
#include "base/thread_team.hpp"
#include "base/threads.hpp"
#include "block_sync.hpp"
#include "cma.hpp"
#include "delta.hpp"
#include "few_bits.hpp"
#include "kernels/exported/sparse_kernels.hpp"
#include "kernels/hashing/nh_hash.hpp"
#include "kernels/index_encoding/index_codec.hpp"
#include "kernels/optimizers/adam.hpp"
#include "kernels/optimizers/sgd.hpp"
#include "kernels/quantization/quantize.hpp"
#include "kernels/sparse_allreduce/message.hpp"
#include "kernels/sparse_allreduce/reduce.hpp"
#include "kernels/topk/topk.hpp"
#include "low_rank.hpp"
#include "packing.hpp"
#include "population.hpp"
#include "reload_detection.hpp"
#include "step_passes.hpp"
#include "tolerance.hpp"
#include "zero_codec.hpp"

namespace py = pybind11;

namespace {

using Bytes = Array<std::uint8_t>;

template <class T>
const T* input(const Array<T>& array) {
  require(array.ndim() == 1, "arrays must have one dimension");
  require(reinterpret_cast<std::uintptr_t>(array.data()) % alignof(T) == 0,
          "arrays must be aligned");
  return array.data();
}

template <class T>
T* output(Array<T>& array, std::size_t least) {
  input(array);
  require(static_cast<std::size_t>(array.size()) >= least, "output array is too short");
  return array.mutable_data();  // throws when read-only
}

template <class T>
std::size_t length(const Array<T>& array) {
  return static_cast<std::size_t>(array.size());
}

void require_counts(std::uint64_t n, std::uint64_t k) {
  require(k <= n && n <= paropt::kMaxEntries, "k and n must satisfy k <= n <= 2^40");
}

template <class I>
void require_index_type(std::uint64_t n) {
  require(sizeof(I) == 8 || n <= std::uint64_t{1} << 32,
          "n must be at most 2^32 for uint32 indices");
}

paropt::Codec codec_of(int id) {
  require(id >= 1 && id <= paropt::kCodecs, "codec must be from 1 to 6");
  return static_cast<paropt::Codec>(id);
}

// pybind11 has no C++ type for some dtypes. NumPy's letter identifies them.
template <class T>
constexpr char letter() {
  if (std::is_same_v<T, float>) return 'f';
  if (std::is_same_v<T, double>) return 'd';
  if (std::is_same_v<T, paropt::Float16>) return 'e';
  if (std::is_same_v<T, paropt::BFloat16>) return 'E';  // ml_dtypes.bfloat16
  return sizeof(T) == 4 ? 'I' : 'L';
}

template <class T>
bool holds(const py::array& array) {
  return array.dtype().char_() == letter<T>() && array.dtype().itemsize() == sizeof(T);
}

template <class T>
T* pointer(const py::array& array, std::size_t least, bool writable) {
  require(holds<T>(array), "arrays must have matching dtypes");
  require(array.ndim() == 1 && (array.flags() & py::array::c_style) != 0,
          "arrays must be contiguous and have one dimension");
  require(static_cast<std::size_t>(array.size()) >= least, "array is too short");
  require(!writable || array.writeable(), "array must be writable");
  auto* data = static_cast<T*>(const_cast<void*>(array.data()));
  require(reinterpret_cast<std::uintptr_t>(data) % alignof(T) == 0, "arrays must be aligned");
  return data;
}

// Call f with the pointer of a float array.
template <class F>
auto with_floats(const py::array& array, F f) {
  if (holds<float>(array)) return f(pointer<float>(array, 0, false));
  if (holds<double>(array)) return f(pointer<double>(array, 0, false));
  if (holds<paropt::Float16>(array)) return f(pointer<paropt::Float16>(array, 0, false));
  return f(pointer<paropt::BFloat16>(array, 0, false));
}

template <class T, class I>
std::size_t topk_as(paropt::Segmented<const T> gradient, T* residual, std::size_t n, std::size_t k,
                    const py::array& indices, const py::array& values,
                    const std::optional<py::array>& hint) {
  require_index_type<I>(n);
  I* i = pointer<I>(indices, k, true);
  T* v = pointer<T>(values, k, true);
  auto* words = hint ? pointer<std::uint64_t>(*hint, sizeof(paropt::Hint) / 8, true) : nullptr;
  paropt::Hint memory{};
  if (words != nullptr) std::memcpy(&memory, words, sizeof memory);
  const std::size_t nonfinite = unlocked([&] {
    return paropt::topk(gradient, residual, n, k, i, v, words == nullptr ? nullptr : &memory);
  });
  if (words != nullptr) std::memcpy(words, &memory, sizeof memory);
  return nonfinite;
}

template <class T>
T* residual_pointer(const std::optional<py::array>& residual, std::size_t n) {
  require(!residual || static_cast<std::size_t>(residual->size()) == n,
          "residual must be as long as gradient");
  return residual ? pointer<T>(*residual, n, true) : nullptr;
}

std::size_t topk(const py::array& gradient, const std::optional<py::array>& residual, std::size_t k,
                 const py::array& indices, const py::array& values,
                 const std::optional<py::array>& hint) {
  const auto n = static_cast<std::size_t>(gradient.size());
  require_counts(n, k);
  return with_floats(gradient, [&](auto* g) {
    using T = std::remove_pointer_t<decltype(g)>;
    T* r = residual_pointer<T>(residual, n);
    return holds<std::uint32_t>(indices)
               ? topk_as<T, std::uint32_t>(g, r, n, k, indices, values, hint)
               : topk_as<T, std::uint64_t>(g, r, n, k, indices, values, hint);
  });
}

template <class T, class I>
py::tuple reach_as(const T* gradient, T* residual, std::size_t n, paropt::KeyOf<T> bound,
                   const py::dtype& dtype) {
  const paropt::Reach reach =
      unlocked([=] { return paropt::count_at_least(gradient, residual, n, bound); });
  py::array_t<I> indices(static_cast<py::ssize_t>(reach.found));
  py::array values(dtype, static_cast<py::ssize_t>(reach.found));
  I* i = indices.mutable_data();
  T* v = static_cast<T*>(values.mutable_data());
  const T* acc = residual == nullptr ? gradient : residual;
  unlocked([&] { paropt::take_at_least(acc, residual, n, bound, reach, i, v); });
  return py::make_tuple(indices, values, reach.nonfinite);
}

py::tuple reach(const py::array& gradient, const std::optional<py::array>& residual,
                std::uint64_t key) {
  const auto n = static_cast<std::size_t>(gradient.size());
  return with_floats(gradient, [&](auto* g) {
    using T = std::remove_pointer_t<decltype(g)>;
    T* r = residual_pointer<T>(residual, n);
    const auto bound = static_cast<paropt::KeyOf<T>>(key);
    return n <= std::uint64_t{1} << 32
               ? reach_as<T, std::uint32_t>(g, r, n, bound, gradient.dtype())
               : reach_as<T, std::uint64_t>(g, r, n, bound, gradient.dtype());
  });
}

template <class T>
void add(Array<T>& out, const Array<T>& array) {
  const std::size_t n = length(array);
  require(length(out) == n, "out and array must have the same length");
  T* o = output(out, n);
  const T* a = input(array);
  unlocked([=] { paropt::add(o, a, n); });
}

template <class T>
void scale(Array<T>& out, double factor) {
  const std::size_t n = length(out);
  T* o = output(out, n);
  unlocked([=] { paropt::scale(o, static_cast<T>(factor), n); });
}

template <class T>
void sgd_step(Array<T>& params, const Array<T>& gradient, std::optional<Array<T>>& velocity, T rate,
              T momentum, T decay, bool nesterov) {
  const std::size_t n = length(params);
  require(length(gradient) == n, "params and gradient must have the same length");
  require(!velocity || length(*velocity) == n, "params and velocity must have the same length");
  T* p = output(params, n);
  const T* g = input(gradient);
  T* v = velocity ? output(*velocity, n) : nullptr;
  const paropt::SgdStep<T> step{rate, momentum, decay, nesterov};
  unlocked([=, &step] { paropt::sgd_step(p, g, v, n, step); });
}

float read_all(const Array<float>& array) {
  const float* a = input(array);
  const std::size_t n = length(array);
  return unlocked([=] { return paropt::read_all(a, n); });
}

template <class T, class I>
void scatter_add(Array<T>& dense, const Array<I>& indices, const Array<T>& values, T scale) {
  const std::size_t n = length(dense), k = length(indices);
  require(length(values) == k, "indices and values must have the same length");
  T* d = output(dense, n);
  const I* i = input(indices);
  const T* v = input(values);
  unlocked([=] { paropt::scatter_add(d, n, i, v, k, scale); });
}

std::uint64_t max_encoded_bytes(std::uint64_t n, std::uint64_t k, int codec) {
  require_counts(n, k);
  return paropt::max_encoded_bytes(n, k, codec_of(codec));
}

std::uint64_t max_chosen_bytes(std::uint64_t n, std::uint64_t k) {
  require_counts(n, k);
  return paropt::max_chosen_bytes(n, k);
}

template <class I>
int choose_codec(const Array<I>& indices, std::uint64_t n) {
  const std::size_t k = length(indices);
  require_counts(n, k);
  const I* i = input(indices);
  return unlocked([=] { return static_cast<int>(paropt::choose_codec(i, k, n)); });
}

template <class I>
std::size_t encode_indices(const Array<I>& indices, std::uint64_t n, int codec, Bytes& out) {
  const std::size_t k = length(indices);
  require_index_type<I>(n);
  const I* i = input(indices);
  require_counts(n, k);
  const paropt::Codec c = codec_of(codec);
  const std::size_t room = length(out);
  std::uint8_t* o = output(out, 0);
  return unlocked([=] {
    require(room >= paropt::needed_bytes(i, k, n, c, room), "output array is too short");
    return paropt::encode_indices(i, k, n, c, o);
  });
}

template <class I>
void decode_indices(const Bytes& data, std::uint64_t n, int codec, Array<I>& out) {
  const std::size_t size = length(data), k = length(out);
  require_counts(n, k);
  require_index_type<I>(n);
  const std::uint8_t* d = input(data);
  I* o = output(out, k);
  const paropt::Codec c = codec_of(codec);
  unlocked([=] { paropt::decode_indices(d, size, n, k, c, o); });
}

void validate_indices(const Bytes& data, std::uint64_t n, std::size_t k, int codec) {
  require_counts(n, k);
  const std::uint8_t* d = input(data);
  const std::size_t size = length(data);
  const paropt::Codec c = codec_of(codec);
  unlocked([=] { paropt::validate_indices(d, size, n, k, c); });
}

paropt::ValueType value_type_of(int id) {
  require(id >= 1 && id <= paropt::kValueTypes, "value type must be from 1 to 8");
  return static_cast<paropt::ValueType>(id);
}

template <class I>
std::size_t encode_message(const Array<I>& indices, const Bytes& values, std::uint64_t n, int codec,
                           int type, Bytes& out) {
  const std::size_t k = length(indices);
  const paropt::Codec c = codec_of(codec);
  const paropt::ValueType t = value_type_of(type);
  require(length(values) == paropt::value_bytes(t, k), "values must hold k encoded values");
  require_counts(n, k);
  require_index_type<I>(n);
  const I* i = input(indices);
  const std::uint8_t* v = input(values);
  const std::size_t room = length(out);
  std::uint8_t* o =
      output(out, unlocked([=] { return paropt::needed_message_bytes(i, k, n, c, room, t); }));
  return unlocked([=] { return paropt::encode_message(i, v, k, n, c, t, o); });
}

std::size_t encode_full_message(const Bytes& values, std::uint64_t n, int type, Bytes& out) {
  const paropt::ValueType t = value_type_of(type);
  require_counts(n, n);
  require(length(values) == paropt::value_bytes(t, n), "values must hold n encoded values");
  const std::uint8_t* v = input(values);
  std::uint8_t* o = output(out, paropt::max_message_bytes(n, n, paropt::Codec::full, t));
  return unlocked([=] {
    constexpr const std::uint64_t* kNone = nullptr;
    return paropt::encode_message(kNone, v, n, n, paropt::Codec::full, t, o);
  });
}

py::tuple quantize(const Array<float>& values, std::optional<Array<float>>& residual, int type,
                   std::uint64_t seed, Bytes& out) {
  const std::size_t count = length(values);
  const paropt::ValueType t = value_type_of(type);
  require(type > 2, "value type must be quantised, from 3 to 8");
  require(!residual || length(*residual) == count, "residual must be as long as values");
  const float* v = input(values);
  float* r = residual ? output(*residual, count) : nullptr;
  std::uint8_t* o = output(out, paropt::value_bytes(t, count));
  const paropt::QuantizeCounts counts =
      unlocked([=] { return paropt::quantize(t, v, r, count, seed, o); });
  return py::make_tuple(counts.saturated, counts.nonfinite);
}

void dequantize(const Bytes& data, int type, Array<float>& out) {
  const std::size_t count = length(out);
  const paropt::ValueType t = value_type_of(type);
  require(type != 2, "value type must be one that decodes to float32");
  const std::uint8_t* d = input(data);
  if (length(data) != paropt::value_bytes(t, count)) {
    throw paropt::FormatError(std::to_string(count) + " values must take " +
                              std::to_string(paropt::value_bytes(t, count)) + " bytes, got " +
                              std::to_string(length(data)));
  }
  float* o = output(out, count);
  unlocked([=] {
    paropt::validate_values(t, d, count);
    paropt::dequantize(t, d, count, 0, count, o);
  });
}

// The try_ functions are fast paths for the usual arguments, since the checks in Python take as
// long as 10,000 indices. They make all of these checks, and do nothing if one fails.

template <class T>
bool is_vector(const py::array& array) {
  return Array<T>::check_(array) && array.ndim() == 1 &&
         reinterpret_cast<std::uintptr_t>(array.data()) % alignof(T) == 0;
}

// The arrays of a kernel that reads one and writes the other.
template <class In, class Out>
struct Pair {
  const In* in;
  Out* out;
  std::size_t count, room;

  static std::optional<Pair> of(const py::array& in, py::array& out) {
    if (!is_vector<In>(in) || !is_vector<Out>(out) || !out.writeable()) return {};
    const auto from = reinterpret_cast<std::intptr_t>(in.data());
    const auto to = reinterpret_cast<std::intptr_t>(out.data());
    if (from < to + out.nbytes() && to < from + in.nbytes()) return {};
    return Pair{static_cast<const In*>(in.data()), static_cast<Out*>(out.mutable_data()),
                static_cast<std::size_t>(in.size()), static_cast<std::size_t>(out.size())};
  }
};

std::optional<std::size_t> try_encode_indices(const py::array& indices, std::uint32_t n, int codec,
                                              py::array& out) {
  const auto a = Pair<std::uint32_t, std::uint8_t>::of(indices, out);
  const paropt::Codec c = codec_of(codec);
  if (!a || a->count > n || a->room < paropt::max_encoded_bytes(n, a->count, c)) return {};
  return unlocked([&] { return paropt::encode_indices(a->in, a->count, n, c, a->out); });
}

bool try_decode_indices(const py::array& data, std::uint32_t n, int codec, py::array& out) {
  const auto a = Pair<std::uint8_t, std::uint32_t>::of(data, out);
  const paropt::Codec c = codec_of(codec);
  if (!a || a->room > n) return false;
  unlocked([&] { paropt::decode_indices(a->in, a->count, n, a->room, c, a->out); });
  return true;
}

// Returns the numbers of bytes, of saturated values and of those that are not finite.
py::object try_quantize(const py::array& values, int type, py::array& out) {
  const auto a = Pair<float, std::uint8_t>::of(values, out);
  const paropt::ValueType t = value_type_of(type);
  if (!a || type <= 2 || a->room < paropt::value_bytes(t, a->count)) return py::none();
  const paropt::QuantizeCounts counts =
      unlocked([&] { return paropt::quantize(t, a->in, nullptr, a->count, 0, a->out); });
  return py::make_tuple(paropt::value_bytes(t, a->count), counts.saturated, counts.nonfinite);
}

template <class T>
py::object try_topk_message_as(py::handle gradient, py::array& residual, std::size_t k,
                               const py::array& indices, const py::array& values,
                               const py::array& hint, const py::array& out) {
  constexpr auto kType = sizeof(T) == 4 ? paropt::ValueType::float32 : paropt::ValueType::float64;
  if (py::isinstance<py::array>(gradient) && !Pair<T, T>::of(gradient.cast<py::array>(), residual))
    return py::none();
  const paropt::array_list::Vector vector(gradient, false, sizeof(T));
  const std::size_t n = vector->size();
  if (n != static_cast<std::size_t>(residual.size()) || k > n || !holds<std::uint32_t>(indices))
    return py::none();
  std::uint8_t* const o = entries<std::uint8_t>(out, out.size());
  if (out.size() < static_cast<py::ssize_t>(paropt::max_chosen_message_bytes(n, k, kType)))
    return py::none();
  const std::size_t nonfinite =
      topk_as<T, std::uint32_t>(paropt::Segmented<const T>(vector->pieces),
                                pointer<T>(residual, n, true), n, k, indices, values, hint);
  const auto* const i = static_cast<const std::uint32_t*>(indices.data());
  const void* const v = values.data();
  const std::size_t bytes = unlocked(
      [=] { return paropt::encode_message(i, v, k, n, paropt::choose_codec(i, k, n), kType, o); });
  return py::make_tuple(bytes, nonfinite);
}

// topk and encode_message, for a NumPy vector or an ArrayList. Returns the numbers of bytes and
// of entries that are not finite.
py::object try_topk_message(py::handle gradient, py::array& residual, std::size_t k,
                            const py::array& indices, const py::array& values,
                            const py::array& hint, const py::array& out) {
  const auto call =
      holds<float>(residual) ? try_topk_message_as<float> : try_topk_message_as<double>;
  return call(gradient, residual, k, indices, values, hint, out);
}

template <class T>
bool try_adam_as(py::array& params, const py::array& gradient, py::array& first, py::array& second,
                 const paropt::AdamStep& step) {
  using Arrays = Pair<T, T>;
  const auto p = Arrays::of(gradient, params), m = Arrays::of(gradient, first),
             v = Arrays::of(gradient, second);
  if (!p || !m || !v || p->room != p->count || m->room != p->count || v->room != p->count)
    return false;
  unlocked([&] { paropt::adam_step(p->out, p->in, m->out, v->out, p->count, step); });
  return true;
}

bool try_adam_step(py::array& params, const py::array& gradient, py::array& first,
                   py::array& second, double rate, double beta1, double beta2, double correction1,
                   double correction2, double eps, double decay, bool decoupled) {
  const paropt::AdamStep step{rate, beta1, beta2, correction1, correction2, eps, decay, decoupled};
  return try_adam_as<float>(params, gradient, first, second, step) ||
         try_adam_as<double>(params, gradient, first, second, step);
}

py::tuple read_header(const Bytes& data) {
  const paropt::MessageHeader h = paropt::read_header(input(data), length(data));
  return py::make_tuple(h.version, static_cast<int>(h.codec), static_cast<int>(h.value_type), h.n,
                        h.k, h.index_bytes, h.checksum);
}

template <class T, class I>
void decode_message(const Bytes& data, Array<I>& indices, Array<T>& values) {
  const std::uint8_t* d = input(data);
  const std::size_t size = length(data);
  const paropt::MessageHeader header = paropt::read_header(d, size);
  require((header.value_type == paropt::ValueType::float64) == (sizeof(T) == 8),
          "values must have the type that the message decodes to");
  require_index_type<I>(header.n);
  I* i = output(indices, header.k);
  T* v = output(values, header.k);
  unlocked([=] {
    paropt::verify_message(d, size, header);
    paropt::decode_message(d, header, i, v);
  });
}

template <class T>
void decode_add_message(const Bytes& data, Array<T>& dense, T scale) {
  const std::uint8_t* d = input(data);
  const std::size_t size = length(data), n = length(dense);
  T* out = output(dense, n);
  unlocked([=] { paropt::decode_add_message(d, size, n, scale, out); });
}

std::vector<paropt::MessageBytes> parts_of(const std::vector<Bytes>& messages) {
  std::vector<paropt::MessageBytes> parts;
  for (const Bytes& data : messages) parts.push_back({input(data), length(data)});
  return parts;
}

template <class T, class I>
void decode_sum_messages(const std::vector<Bytes>& messages, Array<T>& dense, T scale,
                         Array<I>& indices, Array<T>& values) {
  const auto parts = parts_of(messages);
  const std::size_t n = length(dense), room = length(indices);
  require_index_type<I>(n);
  T* out = output(dense, n);
  I* i = output(indices, room);
  T* v = output(values, room);
  unlocked([&] {
    paropt::decode_sum_messages<T, I>(parts.data(), parts.size(), n, scale, i, v, room, out);
  });
}

template <class T, class I>
std::size_t decode_merge_messages(const std::vector<Bytes>& messages, std::uint64_t n,
                                  Array<I>& indices, Array<T>& values, Array<I>& to_indices,
                                  Array<T>& to_values) {
  const auto parts = parts_of(messages);
  const std::size_t room = length(indices);
  require_index_type<I>(n);
  I* i = output(indices, room);
  T* v = output(values, room);
  I* to_i = output(to_indices, room);
  T* to_v = output(to_values, room);
  return unlocked([&] {
    return paropt::decode_merge_messages(parts.data(), parts.size(), n, i, v, room, to_i, to_v);
  });
}

py::bytes nh_hash(const Bytes& data, const Bytes& key) {
  if (length(key) != paropt::kNhKeyBytes) throw py::value_error("the key must have 8192 bytes");
  const std::uint8_t *d = input(data), *k = input(key);
  std::vector<std::uint64_t> sums(2 * (length(data) / paropt::kNhChunkBytes));
  unlocked([&] { paropt::nh_hash(d, sums.size() / 2, k, sums.data()); });
  return {reinterpret_cast<const char*>(sums.data()), 8 * sums.size()};
}

std::uint32_t crc32(const Bytes& data, std::uint32_t before) {
  const std::uint8_t* d = input(data);
  const std::size_t size = length(data);
  return unlocked([=] { return paropt::crc32(d, size, before); });
}

void set_isa(const std::string& name) {
  for (const paropt::Isa isa : paropt::kIsas) {
    if (name == paropt::isa_name(isa)) return paropt::set_isa(isa);
  }
  throw py::value_error("isa must be baseline, avx2 or avx512, got " + name);
}

void set_openmp_threads(int threads) {
  require(threads >= 1, "threads must be at least 1");
  paropt::set_openmp_threads(threads);
}

void translate_format_error(std::exception_ptr pointer) {
  try {
    std::rethrow_exception(pointer);
  } catch (const paropt::FormatError& error) {
    const py::object type = py::module_::import("paropt_hpc.errors").attr("MessageError");
    py::set_error(type, error.what());
  }
}

template <class T, class I>
void define_for_pair(py::module_& m) {
  m.def("decode_sum_messages", &decode_sum_messages<T, I>, py::arg("messages"),
        py::arg("dense").noconvert(), py::arg("scale"), py::arg("indices").noconvert(),
        py::arg("values").noconvert());
  m.def("decode_merge_messages", &decode_merge_messages<T, I>, py::arg("messages"), py::arg("n"),
        py::arg("indices").noconvert(), py::arg("values").noconvert(),
        py::arg("to_indices").noconvert(), py::arg("to_values").noconvert());
  m.def("scatter_add", &scatter_add<T, I>, py::arg("dense").noconvert(),
        py::arg("indices").noconvert(), py::arg("values").noconvert(), py::arg("scale"));
  m.def("decode_message", &decode_message<T, I>, py::arg("data").noconvert(),
        py::arg("indices").noconvert(), py::arg("values").noconvert());
}

template <class T>
void define_for_value(py::module_& m) {
  m.def("add", &add<T>, py::arg("out").noconvert(), py::arg("array").noconvert());
  m.def("scale", &scale<T>, py::arg("out").noconvert(), py::arg("factor"));
  m.def("sgd_step", &sgd_step<T>, py::arg("params").noconvert(), py::arg("gradient").noconvert(),
        py::arg("velocity").noconvert(), py::arg("rate"), py::arg("momentum"), py::arg("decay"),
        py::arg("nesterov"));
  m.def("decode_add_message", &decode_add_message<T>, py::arg("data").noconvert(),
        py::arg("dense").noconvert(), py::arg("scale"));
  define_for_pair<T, std::uint32_t>(m);
  define_for_pair<T, std::uint64_t>(m);
}

template <class I>
void define_for_index(py::module_& m) {
  m.def("encode_message", &encode_message<I>, py::arg("indices").noconvert(),
        py::arg("values").noconvert(), py::arg("n"), py::arg("codec"), py::arg("value_type"),
        py::arg("out").noconvert());
  m.def("choose_codec", &choose_codec<I>, py::arg("indices").noconvert(), py::arg("n"));
  m.def("encode_indices", &encode_indices<I>, py::arg("indices").noconvert(), py::arg("n"),
        py::arg("codec"), py::arg("out").noconvert());
  m.def("decode_indices", &decode_indices<I>, py::arg("data").noconvert(), py::arg("n"),
        py::arg("codec"), py::arg("out").noconvert());
}

}  // namespace

PYBIND11_MODULE(_native, m, py::mod_gil_not_used()) {
  m.doc() = "CPU kernels; use them through paropt_hpc.kernels.";
  py::register_local_exception_translator(&translate_format_error);
  m.def(
      "isa", [] { return std::string(paropt::isa_name(paropt::isa())); },
      "Name of the instruction set in use.");
  m.def("isas", &paropt::supported_isas,
        "Names of the instruction sets that this processor supports.");
  m.def("set_isa", &set_isa, py::arg("name"), "Choose the instruction set for all threads.");
  m.def("openmp_threads", &paropt::openmp_max_threads, "Threads per kernel; 1 without OpenMP.");
  m.def("set_openmp_threads", &set_openmp_threads, py::arg("threads"),
        "Set the threads of kernels that this thread calls.");
  m.def("thread_team", [] {
    static const paropt::ThreadTeam team{&paropt::threads_to_lend, &paropt::run_on_team};
    return py::capsule(&team, paropt::kThreadTeamName);
  });
  m.def("float_mode", &paropt::float_mode, "How this thread rounds, and whether it flushes.");
  m.def("set_float_mode", &paropt::set_float_mode, py::arg("mode"));
  m.def("entries_per_thread", &paropt::entries_per_thread);
  m.def("set_entries_per_thread", &paropt::set_entries_per_thread, py::arg("entries"));
  m.def("watch_cores", &paropt::watch_cores, py::arg("cores"));
  m.def("crowded_loops", &paropt::crowded_loops);
  m.def("start_loop_trace", &paropt::start_loop_trace);
  m.def("stop_loop_trace", &paropt::stop_loop_trace,
        "Return how many threads each parallel loop since the start had tasks for.");
  m.def("topk", &topk, py::arg("gradient"), py::arg("residual"), py::arg("k"), py::arg("indices"),
        py::arg("values"), py::arg("hint") = py::none());
  m.def("reach", &reach, py::arg("gradient"), py::arg("residual"), py::arg("key"));
  m.def("read_all", &read_all, py::arg("array").noconvert(),
        "Sum an array at memory speed: no kernel that reads it once can be faster.");
  define_for_value<float>(m);
  define_for_value<double>(m);
  define_for_index<std::uint32_t>(m);
  define_for_index<std::uint64_t>(m);
  m.def("encode_full_message", &encode_full_message, py::arg("values").noconvert(), py::arg("n"),
        py::arg("value_type"), py::arg("out").noconvert());
  m.def("quantize", &quantize, py::arg("values").noconvert(), py::arg("residual").noconvert(),
        py::arg("value_type"), py::arg("seed"), py::arg("out").noconvert());
  m.def("dequantize", &dequantize, py::arg("data").noconvert(), py::arg("value_type"),
        py::arg("out").noconvert());
  m.def("try_encode_indices", &try_encode_indices);
  m.def("try_decode_indices", &try_decode_indices);
  m.def("try_adam_step", &try_adam_step);
  m.def("try_quantize", &try_quantize);
  m.def("try_topk_message", &try_topk_message);
  paropt::array_list::bind(m);
  paropt::packing::bind(m);
  m.def("sparse_kernels",
        [] { return py::capsule(&paropt::sparse_kernels(), paropt::kSparseKernelsName); });
  m.def("max_chosen_bytes", &max_chosen_bytes, py::arg("n"), py::arg("k"));
  m.def("max_encoded_bytes", &max_encoded_bytes, py::arg("n"), py::arg("k"), py::arg("codec"));
  m.def("validate_indices", &validate_indices, py::arg("data").noconvert(), py::arg("n"),
        py::arg("k"), py::arg("codec"));
  m.def("read_header", &read_header, py::arg("data").noconvert());
  define_block_sync(m);
  define_few_bits(m);
  paropt::delta::bindings::define(m);
  paropt::reload_detection::bindings::define(m);
  paropt::quantized::bindings::define(m);
  paropt::tolerance::bindings::define(m);
  paropt::zeros::bindings::define(m);
  define_low_rank(m);
  define_population(m);
  define_cma(m);
  m.def("nh_hash", &nh_hash, py::arg("data").noconvert(), py::arg("key").noconvert());
  m.def("crc32", &crc32, py::arg("data").noconvert(), py::arg("before") = 0);
}
