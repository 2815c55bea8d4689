// Top-k, and the indices and values of messages. All that return a number wait for it.
#pragma once

#include "base/common.hpp"
#include "bindings/cuda/dense.hpp"
#include "cuda/index_codec.cuh"
#include "cuda/quantize.cuh"
#include "cuda/topk.cuh"

namespace paropt::bindings {

constexpr std::uint64_t kNarrow = std::uint64_t{1} << 32;  // entries, for indices of 32 bits

inline cuda::Indices indices_in(const Span& indices, std::size_t k) {
  return {indices.first<char>(k * indices.itemsize), indices.itemsize == 8};
}

inline std::size_t topk(const Span& gradient, const Span& residual, std::size_t k,
                        const Span& indices, const Span& values, py::handle /* hint */) {
  const std::size_t n = gradient.size;
  std::size_t nonfinite = 0;
  require(k <= n, "k must be at most the length of the gradient");
  Call call({gradient, residual, indices, values}, Needs::kWaits);
  call([&](auto stream) {
    with_float(gradient, [&](auto zero) {
      using T = decltype(zero);
      nonfinite = cuda::topk(gradient.all<const T>(), residual.first<T>(n, true), n, k,
                             indices_in(indices, k), values.first<T>(k),
                             call.gpu.workspace(cuda::topk_workspace<T>(n, k)), stream);
    });
  });
  return nonfinite;
}

// Return the entries whose key is at least `key`, in arrays of the gradient's library, and how many
// are not finite.
inline py::tuple reach(py::handle given, const Span& residual, std::uint64_t key) {
  const auto gradient = given.cast<Span>();
  const std::size_t n = gradient.size;
  cuda::Reached found = {};
  void* workspace = nullptr;
  Call count({gradient, residual}, Needs::kWaits);
  count([&](auto stream) {
    with_float(gradient, [&](auto zero) {
      using T = decltype(zero);
      workspace = count.gpu.workspace(cuda::topk_workspace<T>(n, 0));
      cuda::count_at_least(gradient.all<const T>(), residual.first<T>(n, true), n, key, workspace,
                           stream);
    });
    found = cuda::reached(workspace, stream);
  });
  const py::object empty = Python::get().device.attr("empty");
  const py::object dtype = Python::get().device.attr("view")(given).attr("dtype");
  const py::tuple made = py::make_tuple(empty(found.k, n > kNarrow ? "u8" : "u4", given),
                                        empty(found.k, dtype, given));
  const auto indices = made[0].cast<Span>(), values = made[1].cast<Span>();
  Call({gradient, residual, indices, values}, Needs::kTables)([&](auto stream) {
    with_float(gradient, [&](auto zero) {
      using T = decltype(zero);
      T* const cleared = residual.first<T>(n, true);
      cuda::take_at_least<T>(cleared ? cleared : gradient.all<T>(), cleared, n, key, found.k,
                             indices_in(indices, found.k), values.first<T>(found.k), workspace,
                             stream);
    });
  });
  return py::make_tuple(made[0], made[1], found.nonfinite);
}

// Without values, it clears the entries.
inline void scatter_add(const Span& dense, const Span& indices, const Span& values, double scale) {
  const std::size_t k = indices.size;
  Call call({dense, indices, values}, Needs::kWaits);
  call([&](auto stream) {
    void* const workspace = call.gpu.workspace(cuda::kScatterWorkspace);
    with_wide_float(dense, [&](auto zero) {
      with_index(indices, [&](auto index) {
        using T = decltype(zero);
        cuda::scatter_add(dense.all<T>(), dense.size, indices.all<const decltype(index)>(),
                          values.first<const T>(k, true), k, static_cast<T>(scale), workspace,
                          stream);
      });
    });
    cuda::check_scatter(workspace, stream);
  });
}

// ---- indices -----------------------------------------------------------------------------------

inline Codec codec_of(std::uint64_t id) {
  if (id == static_cast<std::uint64_t>(Codec::packed)) {
    throw FormatError(
        "codec packed has no GPU kernel; use rice or elias_fano, or arrays on the host");
  }
  require(id >= 1 && id <= kCodecs, "codec must be from 1 to 5");
  return static_cast<Codec>(id);
}

// Let f(indices, workspace, stream) work on k indices and their bytes.
template <class F>
void on_indices(const std::vector<Span>& arrays, const Span& indices, std::uint64_t n,
                std::size_t k, Codec codec, F f) {
  Call call(arrays, Needs::kWaits);
  call([&](auto stream) {
    void* const workspace = call.gpu.workspace(cuda::codec_workspace(n, k, codec));
    with_index(indices, [&](auto index) { f(indices.all<decltype(index)>(), workspace, stream); });
  });
}

inline std::uint64_t rice_bytes(const Span& indices, std::uint64_t n) {
  std::uint64_t bytes = 0;
  on_indices({indices}, indices, n, indices.size, Codec::rice,
             [&](auto* at, void* room, auto stream) {
               cuda::plan_rice(at, indices.size, n, room, stream);
               bytes = cuda::rice_bytes(room, stream);
             });
  return bytes;
}

inline int choose_codec(const Span& indices, std::uint64_t n) {
  const std::size_t k = indices.size;
  const Codec sure = shortest_codec(n, k, max_encoded_bytes(n, k, Codec::rice));
  if (sure == Codec::rice || sure == Codec::full) return static_cast<int>(sure);
  return static_cast<int>(shortest_codec(n, k, rice_bytes(indices, n)));
}

inline std::uint64_t encode_indices(const Span& indices, std::uint64_t n, int id, const Span& out) {
  const Codec codec = codec_of(id);
  const std::size_t k = indices.size;
  if (codec == Codec::full && k != n) {
    throw std::invalid_argument("codec full must have all " + std::to_string(n) + " entries, got " +
                                std::to_string(k));
  }
  const bool always_fits = out.bytes() >= max_encoded_bytes(n, k, codec);
  require(always_fits || (codec == Codec::rice && out.bytes() >= rice_bytes(indices, n)),
          "output array is too short");
  std::uint64_t bytes = 0;
  if (k == 0 && codec != Codec::bitmap) return 0;
  if (codec == Codec::full) return rice_bytes(indices, n), 0;  // which checks the indices
  on_indices({indices, out}, indices, n, k, codec, [&](auto* at, void* room, auto stream) {
    cuda::encode_indices(at, k, n, codec, out.all<std::uint8_t>(), room, stream);
    bytes = cuda::encoded_bytes(room, stream);
  });
  return bytes;
}

inline void decode_indices(const Span& data, std::uint64_t n, int id, const Span& out) {
  const Codec codec = codec_of(id);
  on_indices({data, out}, out, n, out.size, codec, [&](auto* at, void* room, auto stream) {
    cuda::decode_indices(data.all<std::uint8_t>(), data.size, n, out.size, codec, at, room, stream);
    cuda::check_decoded(room, stream);
  });
}

inline void validate_indices(const Span& data, std::uint64_t n, std::size_t k, int id) {
  const Codec codec = codec_of(id);
  on_indices({data}, {}, n, k, codec, [&](auto*, void* room, auto stream) {
    cuda::validate_indices(data.all<std::uint8_t>(), data.size, n, k, codec, room, stream);
    cuda::check_decoded(room, stream);
  });
}

// ---- plain vectors of CuPy or PyTorch ----------------------------------------------------------
//
// The checks of Python take longer than these kernels do for 10^7 entries. As in the native module,
// a `try_` function returns None for anything unusual or wrong, and leaves that to those checks.

// Return none unless all are plain, aligned and disjoint vectors on one GPU.
inline std::vector<Span> plain_vectors(const std::vector<py::handle>& arrays) {
  std::vector<Span> found;
  Reader reader;
  for (const py::handle array : arrays) {
    Span& one = reader.span;
    if (!reader.read_plain(array) || py::len(reader.shape) != 1 || !one.is_contiguous) return {};
    if (reinterpret_cast<Address>(one.data) % 8 != 0) return {};
    for (const Span& other : found) {
      if (one.device != other.device || one.overlaps(other)) return {};
    }
    one.stream = std::max(one.stream, kDefaultStream);
    found.push_back(one);
  }
  return found;
}

// Select into arrays of exactly k entries.
inline std::optional<std::size_t> try_topk(py::handle gradient, py::handle residual, py::handle k,
                                           py::handle indices, py::handle values) {
  std::vector<py::handle> arrays = {gradient, indices, values};
  if (!residual.is_none()) arrays.push_back(residual);
  const std::vector<Span> v = plain_vectors(arrays);
  if (v.empty() || !PyLong_CheckExact(k.ptr()) || !k.equal(py::int_(v[1].size))) return {};
  const Span kept = v.size() > 3 ? v[3] : Span();
  const bool fits = std::strchr("fdeE", v[0].type) && v[1].type == 'I' && v[2].type == v[0].type &&
                    v[2].size == v[1].size && v[1].size <= v[0].size && v[0].size <= kNarrow;
  if (!fits || (kept.size > 0 && (kept.type != v[0].type || kept.size != v[0].size))) return {};
  return topk(v[0], kept, v[1].size, v[1], v[2], {});
}

inline std::vector<Span> plain_for_codec(py::handle indices, py::handle data, py::handle n,
                                         int id) {
  const auto codec = static_cast<Codec>(id);
  std::vector<Span> v = plain_vectors({indices, data});
  const bool fits = !v.empty() && (codec == Codec::rice || codec == Codec::elias_fano) &&
                    v[0].type == 'I' && v[1].type == 'B' && n >= py::int_(v[0].size) &&
                    n <= py::int_(kNarrow);
  return fits ? v : std::vector<Span>();
}

inline std::optional<std::uint64_t> try_encode_indices(py::handle indices, py::int_ n, int codec,
                                                       py::handle out) {
  const std::vector<Span> v = plain_for_codec(indices, out, n, codec);
  if (v.empty()) return {};
  const auto length = n.cast<std::uint64_t>();
  if (v[1].size < max_encoded_bytes(length, v[0].size, codec_of(codec))) return {};
  return encode_indices(v[0], length, codec, v[1]);
}

inline bool try_decode_indices(py::handle data, py::int_ n, py::int_ k, int codec, py::handle out) {
  const std::vector<Span> v = plain_for_codec(out, data, n, codec);
  if (v.empty() || !k.equal(py::int_(v[0].size))) return false;
  return decode_indices(v[1], n.cast<std::uint64_t>(), codec, v[0]), true;
}

// ---- values ------------------------------------------------------------------------------------

inline ValueType value_type_of(std::uint64_t id) {
  require(id >= 1 && id <= kValueTypes, "value type must be from 1 to 8");
  return static_cast<ValueType>(id);
}

// Return how many values have saturated, and how many are not finite.
inline std::pair<std::size_t, std::size_t> quantize(const Span& values, const Span& residual,
                                                    int type, std::uint64_t seed, const Span& out) {
  QuantizeCounts counts = {};
  Call call({values, residual, out}, Needs::kWaits);
  call([&](auto stream) {
    void* const workspace = call.gpu.workspace(cuda::kQuantizeWorkspace);
    cuda::quantize(value_type_of(type), values.all<float>(),
                   residual.first<float>(values.size, true), values.size, seed,
                   out.all<std::uint8_t>(), workspace, stream);
    counts = cuda::quantize_counts(workspace, stream);
  });
  return {counts.saturated, counts.nonfinite};
}

// The caller has checked the size of `data`. Without `out`, only its spare bits are checked.
inline void read_values(const Span& data, int id, std::size_t count, const Span& out) {
  const ValueType type = value_type_of(id);
  const bool has_spare_bits = count * code_bits(type) % 8 != 0;
  if (count == 0) return;
  Call({data, out}, has_spare_bits ? Needs::kWaits : Needs::kPlain)([&](auto stream) {
    cuda::validate_values(type, data.all<std::uint8_t>(), count, stream);
    if (out.size == 0) return;
    if (type == ValueType::float64) return begin_copy(out.data, data.data, out.bytes(), stream);
    cuda::dequantize(type, data.all<std::uint8_t>(), count, out.first<float>(count), stream);
  });
}

inline void dequantize(const Span& data, int id, const Span& out) {
  const std::uint64_t expected = value_bytes(value_type_of(id), out.size);
  if (data.bytes() != expected) {
    throw FormatError(std::to_string(out.size) + " values must take " + std::to_string(expected) +
                      " bytes, got " + std::to_string(data.bytes()));
  }
  read_values(data, id, out.size, out);
}

inline void bind_sparse(py::module_& m) {
  using py::arg;
  m.def("topk", &topk, arg("gradient"), arg("residual"), arg("k"), arg("indices"), arg("values"),
        arg("hint") = py::none());
  m.def("reach", &reach);
  m.def("scatter_add", &scatter_add);
  m.def("choose_codec", &choose_codec);
  m.def("encode_indices", &encode_indices);
  m.def("decode_indices", &decode_indices);
  m.def("validate_indices", &validate_indices);
  m.def("try_topk", &try_topk);
  m.def("try_encode_indices", &try_encode_indices);
  m.def("try_decode_indices", &try_decode_indices);
  m.def("quantize", &quantize);
  m.def("dequantize", &dequantize);
}

}  // namespace paropt::bindings
