// The arrays of a call as one vector, without a description of each in Python.
#pragma once

#include "bindings/cuda/context.hpp"
#include "cuda/pack.cuh"

namespace paropt::bindings {

// Arrays that the caller keeps alive. One without data counts as zeros, and is not written.
struct Spans {
  std::vector<Span> arrays;

  static Spans of(py::handle given) {
    if (py::isinstance<Spans>(given)) return given.cast<const Spans&>();
    return {given.cast<std::vector<Span>>()};
  }

  Spans only(const std::vector<std::size_t>& positions) const {
    Spans found;
    for (const std::size_t at : positions) found.arrays.push_back(arrays.at(at));
    return found;
  }

  Spans without(const std::vector<std::size_t>& positions) const {
    Spans found = *this;
    for (const std::size_t at : positions) found.arrays.at(at).data = nullptr;
    return found;
  }
};

// The shapes and dtypes of the arrays of all calls.
class Specs {
 public:
  // The arrays at the positions `on_host` are NumPy's, in pinned memory.
  Specs(std::vector<std::pair<std::vector<std::size_t>, py::dtype>> specs, int device,
        const std::vector<std::size_t>& on_host)
      : specs_(std::move(specs)), places_(specs_.size(), device) {
    for (const std::size_t at : on_host) places_.at(at) = Span::kHost;
  }

  // Return None unless all arrays are contiguous, in their places, and as described.
  std::optional<Spans> locate(const py::list& arrays, bool writable) const try {
    if (arrays.size() != specs_.size()) return {};
    Spans found;
    found.arrays.reserve(specs_.size());
    Reader reader;
    for (const py::handle array : arrays) {
      const std::size_t at = found.arrays.size();
      if (!reader.read(array)) return {};
      Span& span = reader.span;
      if (span.device == Span::kUnknown && span.size > 0) {
        const py::gil_scoped_release release;
        span.device = device_of(span.data);
      }
      const py::object shape = reader.shape ? reader.shape : array.attr("shape");
      const bool fits =
          span.type == specs_[at].second.char_() && has_shape(shape, specs_[at].first);
      const bool is_there = span.size == 0 || span.device == places_[at];
      if (!fits || !is_there || !span.is_contiguous || (writable && !span.is_writable)) return {};
      found.arrays.push_back(span);
    }
    return found;
  } catch (const py::error_already_set& error) {
    if (!error.matches(PyExc_Exception)) throw;
    return {};  // Python says what is wrong
  }

 private:
  static bool has_shape(const py::tuple& shape, const std::vector<std::size_t>& expected) {
    return std::equal(shape.begin(), shape.end(), expected.begin(), expected.end(),
                      [](py::handle a, std::size_t b) { return a.cast<std::size_t>() == b; });
  }

  std::vector<std::pair<std::vector<std::size_t>, py::dtype>> specs_;
  std::vector<int> places_;
};

// A row for each gap in the vector: the entries of the arrays before it, and its length.
using Gaps = std::optional<py::array_t<std::int64_t, py::array::c_style>>;

// A gap may cut an array.
inline std::vector<cuda::Piece> pieces_of(const std::vector<Span>& arrays, const Gaps& gaps) {
  const std::int64_t* gap = gaps ? gaps->data() : nullptr;
  const std::int64_t* const last = gaps ? gap + gaps->size() : nullptr;
  std::vector<cuda::Piece> pieces;
  std::size_t entries = 0, end = 0;
  const auto add = [&](char* data, std::size_t size, char type) {
    if (size > 0) pieces.push_back({data, end, end + size, static_cast<std::size_t>(type)});
    end += size;
  };
  const auto add_gaps = [&] {
    for (; gap != last && std::size_t(gap[0]) <= entries; gap += 2) add(nullptr, gap[1], 0);
  };
  for (const Span& array : arrays) {
    if (array.size > 0) with_float(array, [](auto) {});
    for (std::size_t done = 0, run = 0; done < array.size; done += run, entries += run) {
      add_gaps();
      run = std::min(array.size - done, gap == last ? array.size : gap[0] - entries);
      add(array.data ? array.data + done * array.itemsize : nullptr, run, array.type);
    }
  }
  add_gaps();
  return pieces;
}

template <bool kPacks>
void move_arrays(py::handle given, const Span& vector, const Gaps& gaps) {
  std::vector<Span> arrays = Spans::of(given).arrays;
  const std::vector<cuda::Piece> pieces = pieces_of(arrays, gaps);
  if (pieces.empty()) return;
  arrays.insert(arrays.begin(), vector);
  Call call(arrays, Needs::kTables);
  Context& gpu = call.gpu;
  call([&](auto stream) {
    cuda::Findings findings = {gpu.nonfinite(), kPacks && gpu.measures ? gpu.peak() : nullptr};
    if (findings.peak) fill(findings.peak, 0, sizeof *findings.peak, stream);
    with_float(vector, [&](auto zero) {
      using T = decltype(zero);
      const auto move = kPacks ? cuda::pack<T> : cuda::unpack<T>;
      move(pieces, gpu.table(pieces.data(), pieces.size()), vector.first<T>(pieces.back().end),
           findings, stream);
    });
  });
  if (kPacks && gpu.is_open()) gpu.packed = vector.data;
}

inline void bind_packing(py::module_& m) {
  using py::arg;
  py::class_<Spans>(m, "Spans", py::module_local())
      .def("only", &Spans::only)
      .def("without", &Spans::without);
  py::class_<Specs>(m, "Specs", py::module_local())
      .def(py::init<std::vector<std::pair<std::vector<std::size_t>, py::dtype>>, int,
                    const std::vector<std::size_t>&>())
      .def("locate", &Specs::locate);
  m.def("pack", &move_arrays<true>, arg("arrays"), arg("vector"), arg("gaps") = py::none());
  m.def(
      "unpack",
      [](const Span& vector, py::handle arrays, const Gaps& gaps) {
        move_arrays<false>(arrays, vector, gaps);
      },
      arg("vector"), arg("arrays"), arg("gaps") = py::none());
}

}  // namespace paropt::bindings
