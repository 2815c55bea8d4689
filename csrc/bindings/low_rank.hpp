// The bindings of kernels/low_rank/low_rank.hpp, a part of native.cpp.
#pragma once

#include <pybind11/stl.h>

#include <map>
#include <string>

#include "arrays.hpp"
#include "base/parallel.hpp"
#include "kernels/low_rank/low_rank.hpp"
#include "kernels/low_rank/subspace.hpp"

namespace py = pybind11;
namespace low_rank = paropt::low_rank;
namespace subspace = paropt::subspace;

namespace {

using low_rank::Format;
using Stack = std::map<std::string, py::array>;  // the state of the matrices of one shape
using Sizes = std::vector<std::size_t>;

std::vector<low_rank::Matrix> matrices_of(const std::vector<Stack>& stacks) {
  std::vector<low_rank::Matrix> found;
  for (const Stack& stack : stacks) {
    const std::size_t count = stack.at("level").size();
    for (std::size_t i = 0; i < count; ++i) {
      const auto own = [&](const std::string& name, std::size_t n) {
        return entries<float>(stack.at(name), count * n) + i * n;
      };
      const auto side = [&](const std::string& name) -> low_rank::Side {
        const py::array& basis = stack.at(name + " basis");
        const std::size_t rank = basis.shape(1), n = basis.shape(2);
        return {n,
                rank,
                own(name + " pattern", n),
                own(name + " unit", n),
                own(name + " change", n),
                own(name + " idle", n),
                own(name + " basis", rank * n),
                own(name + " images", rank * n)};
      };
      float* const usual = entries<float>(stack.at("usual"), 3 * count) + i;
      found.push_back({side("rows"), side("columns"), own("level", 1), own("usable", 1),
                       own("holding", 1), usual, usual + count, usual + 2 * count});
    }
  }
  return found;
}

// A chunk with the arrays of its state, which are checked once and kept alive.
class Codec {
 public:
  // `starts` has the place in the gradient of each matrix, and then of each small parameter.
  Codec(std::vector<Stack> stacks, Sizes small, Sizes starts, Arrays streams, py::array summed,
        std::optional<py::array> held)
      : chunk_(matrices_of(stacks), small),
        starts_(starts),
        arrays_(py::make_tuple(stacks, streams, summed, held)) {
    for (const auto& matrix : chunk_.matrices) lengths_.push_back(matrix.entries());
    lengths_.insert(lengths_.end(), small.begin(), small.end());
    require(starts.size() == lengths_.size(), "each parameter needs its place in the gradient");
    for (std::size_t i = 0; i < low_rank::kStreams; ++i) {
      chunk_.values[i] = entries<float>(streams.at(i), chunk_.lengths[i]);
    }
    chunk_.summed = entries<float>(summed, chunk_.lengths[low_rank::kCoefficients]);
    chunk_.held = entries<float>(held, chunk_.lengths[low_rank::kResidual]);
  }

  Format format(Format::Bounds bounds, std::pair<std::size_t, int> code) const {
    const auto type = static_cast<paropt::ValueType>(code.second);
    require(
        code.first > 0 && code.first <= paropt::kSyncBlock && type == paropt::ValueType::two_bit,
        "a block keeps 1 to 4096 entries, of two bits");
    return {chunk_, std::move(bounds), {code.first, type}};
  }

  void project(const Arrays& pieces) {
    with_gradient(pieces, [&](const auto& gradient) { low_rank::project(chunk_, gradient); });
  }

  void pack(const Format& format, std::optional<std::size_t> owned, py::array out) {
    auto* const bytes = entries<std::uint8_t>(out, format.bytes());
    const py::gil_scoped_release release;
    low_rank::pack(format, owned, bytes);
  }

  void combine(const Format& format, std::size_t owned, py::array arrived, py::array out) {
    require(owned < format.shards(), "the owner must have a shard");
    auto others = split(arrived, format.shards(), format.bytes(owned));
    others.erase(others.begin() + owned);
    auto* const bytes = entries<std::uint8_t>(out, format.bytes(owned));
    const py::gil_scoped_release release;
    low_rank::combine(format, owned, others, bytes);
  }

  using Arrived = std::pair<const Format*, py::array>;

  bool decode(const Arrived& current, const std::optional<Arrived>& late, std::size_t ranks,
              float rate, const Arrays& pieces) {
    const auto now =
        messages(current, {low_rank::kSmall, low_rank::kCoefficients, low_rank::kFlags});
    const auto before = late ? messages(*late, {low_rank::kResidual}) : low_rank::Messages{};
    bool equal = false;
    with_gradient(pieces, [&](const auto& gradient) {
      equal = low_rank::decode(now, before, ranks, rate, gradient);
    });
    return equal;
  }

  void update_subspace(float rate, const Arrays& mean) {
    const auto update = [&](const auto& found) { low_rank::update_subspace(chunk_, rate, found); };
    if (!mean.empty()) return with_gradient(mean, update);
    const py::gil_scoped_release release;
    update(low_rank::Gradient<float>{});
  }

 private:
  static paropt::BlockMessages split(const py::array& array, std::size_t count, std::size_t each) {
    const auto* const first = entries<const std::uint8_t>(array, count * each);
    paropt::BlockMessages found;
    for (std::size_t i = 0; i < count; ++i) found.push_back(first + i * each);
    return found;
  }

  low_rank::Messages messages(const Arrived& arrived,
                              std::initializer_list<low_rank::Stream> streams) const {
    const auto& [format, array] = arrived;
    require(format != nullptr && &format->chunk == &chunk_, "the format is of another codec");
    for (const auto stream : streams) require(format->has(stream), "the messages lack a stream");
    const std::size_t each = format->bytes(), count = each == 0 ? 0 : array.size() / each;
    return {format, split(array, std::max<std::size_t>(count, 1), each)};
  }

  // Call f without the GIL, with the parameters in pieces that count as one vector.
  template <class F>
  void with_gradient(const Arrays& pieces, F f) const {
    Sizes ends;
    for (const auto& piece : pieces)
      ends.push_back((ends.empty() ? 0 : ends.back()) + piece.size());
    with_type(pieces, [&](auto zero) {
      low_rank::Gradient<decltype(zero)> gradient;
      for (std::size_t i = 0; i < starts_.size(); ++i) {
        const auto end = std::upper_bound(ends.begin(), ends.end(), starts_[i]);
        require(end != ends.end() && lengths_[i] <= *end - starts_[i],
                "each parameter must lie within one piece of the gradient");
        const py::array& piece = pieces[end - ends.begin()];
        const std::size_t n = piece.size();
        gradient.push_back(entries<decltype(zero)>(piece, n) + (n - (*end - starts_[i])));
      }
      const py::gil_scoped_release release;
      f(gradient);
    });
  }

  low_rank::Chunk chunk_;
  Sizes starts_, lengths_;
  py::object arrays_;
};

Sizes sizes_of(const Format& format) {
  Sizes sizes;
  for (std::size_t shard = 0; shard < format.shards(); ++shard)
    sizes.push_back(format.bytes(shard));
  return sizes;
}

using Floats = py::array_t<float, 0>;
using Contiguous = py::array_t<float, py::array::c_style>;

subspace::View view_of(const Floats& matrix) {
  const auto size = [&](int axis) { return static_cast<std::size_t>(matrix.shape(axis)); };
  const auto stride = [&](int axis) {
    require(matrix.strides(axis) >= 0 && matrix.strides(axis) % sizeof(float) == 0,
            "strides must be whole entries, and not negative");
    return matrix.strides(axis) / sizeof(float);
  };
  require(matrix.ndim() == 2, "a matrix must have two dimensions");
  return {matrix.data(), size(0), size(1), stride(0), stride(1)};
}

Floats product(const Floats& first, const Floats& second) {
  const subspace::View a = view_of(first), b = view_of(second);
  require(a.columns == b.rows, "the first factor must have a column for each row of the second");
  Floats out({a.rows, b.columns});
  float* const entries = out.mutable_data();
  const py::gil_scoped_release release;
  subspace::product(a, b, entries);
  return out;
}

Floats total(const Contiguous& matrix) {
  const subspace::View x = view_of(matrix);
  Floats out({x.rows, std::size_t{1}});
  float* const sums = out.mutable_data();
  const py::gil_scoped_release release;
  paropt::parallel_for(x.rows, 0,
                       [&](auto i) { sums[i] = subspace::total(x.at(i, 0), x.columns); });
  return out;
}

std::pair<Floats, Floats> orthonormalize(const Contiguous& matrix) {
  const subspace::View x = view_of(matrix);
  require(x.rows <= x.columns, "a basis cannot have more rows than columns");
  std::pair out(Floats({x.rows, x.columns}), Floats({x.rows, std::size_t{1}}));
  float *const basis = out.first.mutable_data(), *const norms = out.second.mutable_data();
  const py::gil_scoped_release release;
  subspace::orthonormalize(x.data, x.rows, x.columns, basis, norms);
  return out;
}

void define_low_rank(py::module_& m) {
  m.def("subspace_product", &product);
  m.def("subspace_total", &total);
  m.def("subspace_orthonormalize", &orthonormalize);
  py::class_<Format>(m, "LowRankFormat").def_property_readonly("sizes", &sizes_of);
  py::class_<Codec>(m, "LowRankCodec")
      .def(
          py::init<std::vector<Stack>, Sizes, Sizes, Arrays, py::array, std::optional<py::array>>())
      .def("format", &Codec::format, py::keep_alive<0, 1>())
      .def("project", &Codec::project)
      .def("pack", &Codec::pack)
      .def("combine", &Codec::combine)
      .def("decode", &Codec::decode)
      .def("update_subspace", &Codec::update_subspace);
}

}  // namespace
