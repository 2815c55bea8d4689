// Sums of dense vectors, and what the checks of a step ask of one.
#pragma once

#include <array>
#include <tuple>

#include "base/scalars.hpp"
#include "bindings/cuda/context.hpp"
#include "cuda/reduce.cuh"
#include "cuda/sketch.cuh"
#include "cuda/sum_rows.cuh"
#include "cuda/survey.cuh"

namespace paropt::bindings {

// Let f(entries, stream) enqueue work on a vector of float32 or float64, if it has entries.
template <class F>
void on_vector(Call& call, const Span& vector, F f) {
  if (vector.size == 0) return;
  call([&](auto stream) {
    with_wide_float(vector, [&](auto zero) { f(vector.all<decltype(zero)>(), stream); });
  });
}

template <class Pointer>
using Entry = std::remove_pointer_t<Pointer>;

inline void add(const Span& out, const Span& array) {
  Call call({out, array}, Needs::kPlain);
  on_vector(call, out, [&](auto* sums, auto stream) {
    cuda::add(sums, array.first<const Entry<decltype(sums)>>(out.size), out.size, stream);
  });
}

inline void divide(const Span& vector, double divisor) {
  Call call({vector}, Needs::kPlain);
  on_vector(call, vector, [&](auto* x, auto stream) {
    cuda::divide(x, static_cast<Entry<decltype(x)>>(divisor), vector.size, stream);
  });
}

// The fields of Terms, from the stride on.
using Order = std::tuple<std::size_t, unsigned, unsigned, unsigned, unsigned>;

inline void sum_rows(const Span& own, const Span& rows, Order order, unsigned divisor) {
  const auto [stride, count, place, first, step] = order;
  const std::size_t needed = count > 1 ? (count - 2) * stride + own.bytes() : 0;
  const cuda::Terms terms = {rows.first<const char>(needed), stride, count, place, first, step};
  Call({own, rows}, Needs::kPlain)([&](auto stream) {
    with_float(own, [&](auto zero) {
      cuda::sum_rows(own.all<decltype(zero)>(), own.size, terms, divisor, stream);
    });
  });
}

template <class T>
double magnitude_of(unsigned long long key) {
  return load<T>(reinterpret_cast<const std::uint8_t*>(&key));
}

// Wait, and return the fields of a Survey with magnitudes in place of keys.
inline std::tuple<double, double, double, std::size_t, bool> survey(const Span& vector,
                                                                    std::size_t stride) {
  cuda::Survey found = {};
  require(stride > 0, "a stride must be positive");
  Call call({vector}, Needs::kWaits);
  on_vector(call, vector, [&](auto* x, auto stream) {
    auto* const room = static_cast<cuda::Survey*>(call.gpu.workspace(sizeof found));
    fill(room, 0, sizeof found, stream);
    cuda::survey(x, vector.size, stride, room, nullptr, stream);
    copy(&found, room, sizeof found, stream);
  });
  const auto of = vector.type == 'd' ? magnitude_of<double> : magnitude_of<float>;
  return {of(found.peak), of(found.high), of(found.low), found.nonzeros, found.has_infinity};
}

// Let the open step see whether a vector is finite. The kernels that pack and unpack tell anyway.
inline void watch(const Span& vector, std::size_t stride) {
  require(stride > 0, "a stride must be positive");
  Call call({vector}, Needs::kTables);
  if (call.gpu.packed == vector.data) return;
  on_vector(call, vector, [&](auto* x, auto stream) {
    cuda::survey(x, vector.size, stride, nullptr, call.gpu.nonfinite(), stream);
  });
}

// Apply a Guard, and give `peak` the largest magnitude before it, as an answer.
inline void guard(const Span& gradient, int highest, int level, double stand_in, py::array peak) {
  require(peak.nbytes() == sizeof(unsigned long long), "the peak needs 8 bytes");
  Call call({gradient}, Needs::kAnswers);
  Context& gpu = call.gpu;
  auto* const seen = gpu.answer<unsigned long long>(std::move(peak));
  on_vector(call, gradient, [&](auto* x, auto stream) {
    const bool is_known = gpu.measures && gpu.packed == gradient.data;
    auto* const room = static_cast<cuda::Survey*>(gpu.workspace(sizeof(cuda::Survey)));
    if (!is_known) {
      fill(room, 0, sizeof *room, stream);
      cuda::survey(x, gradient.size, 1, room, nullptr, stream);
    }
    cuda::guard(x, gradient.size, {highest, level, stand_in}, is_known ? gpu.peak() : &room->peak,
                seen, stream);
  });
}

// Give `out` the entries at some places, as an answer.
inline void take(const Span& vector, const py::array_t<std::int64_t, py::array::c_style>& places,
                 py::array out) {
  const std::int64_t* const first = places.data();
  const std::size_t count = places.size();
  const auto is_inside = [&](std::int64_t at) { return std::size_t(at) < vector.size; };
  require(std::all_of(first, first + count, is_inside), "a place is outside the vector");
  require(std::size_t(out.nbytes()) == count * vector.itemsize, "a sample needs the same dtype");
  if (count == 0) return;
  Call call({vector}, Needs::kAnswers);
  void* const sample = call.gpu.answer(std::move(out));
  on_vector(call, vector, [&](auto* x, auto stream) {
    cuda::take(x, call.gpu.table(first, count), count, static_cast<decltype(x)>(sample), stream);
  });
}

// Each row is a `sketch.Sketch`. The results are an answer.
inline void fold(const Span& vector, const std::vector<std::array<std::size_t, 5>>& rows,
                 py::array results) {
  std::vector<cuda::Fold> folds;
  std::size_t chunks = 0;
  for (const auto& [first, size, length, place, count] : rows) {
    require(first + size <= vector.size &&
                (place + count) * vector.itemsize <= std::size_t(results.nbytes()),
            "a fold is outside its arrays");
    folds.push_back({first, size, std::exchange(chunks, chunks + length), length, place, count});
  }
  if (folds.empty()) return;
  Call call({vector}, Needs::kAnswers);
  void* const sums = call.gpu.answer(std::move(results));
  on_vector(call, vector, [&](auto* x, auto stream) {
    auto* const scratch = static_cast<decltype(x)>(call.gpu.workspace(chunks * sizeof *x));
    cuda::fold(folds, call.gpu.table(folds.data(), folds.size()), x, scratch,
               static_cast<decltype(x)>(sums), stream);
  });
}

inline void bind_dense(py::module_& m) {
  m.def("add", &add);
  m.def("divide", &divide);
  m.def("sum_rows", &sum_rows);
  m.def("survey", &survey);
  m.def("watch", &watch);
  m.def("guard", &guard);
  m.def("take", &take);
  m.def("fold", &fold);
}

}  // namespace paropt::bindings
