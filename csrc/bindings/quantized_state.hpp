// The state of a quantized mean as Python passes it, for the bindings of both _native and _mpi.
#pragma once

#include <pybind11/numpy.h>

#include "kernels/quantization/step_passes.hpp"

namespace paropt::quantized::bindings {

namespace py = pybind11;

// The items of a tuple, one after the other.
class Items {
 public:
  explicit Items(py::handle tuple) : tuple_(py::reinterpret_borrow<py::tuple>(tuple)) {}

  py::handle next() { return tuple_[next_++].ptr(); }

  // The entries of the next item, which is an array of at least so many. If it `may_be_empty` and
  // is, the result is null.
  template <class T>
  T* entries(std::size_t least, bool may_be_empty = false) {
    constexpr int kUsable = py::array::c_style | py::detail::npy_api::NPY_ARRAY_ALIGNED_ |
                            py::detail::npy_api::NPY_ARRAY_WRITEABLE_;
    if (const py::handle item = next(); py::isinstance<py::array>(item)) {
      auto array = py::reinterpret_borrow<py::array>(item);
      const std::size_t size = array.size();
      if (size == 0 && (may_be_empty || least == 0)) return nullptr;
      if (size >= least && array.itemsize() == sizeof(T) && (array.flags() & kUsable) == kUsable) {
        return static_cast<T*>(array.mutable_data());
      }
    }
    throw py::value_error("an array does not fit the plan of the quantized step");
  }

 private:
  py::tuple tuple_;
  std::size_t next_ = 0;
};

// From the fields of `pipeline.Cuts`.
inline Layout layout_in(Items cuts) {
  Layout layout;
  layout.peers = cuts.next().cast<std::size_t>();
  layout.position = cuts.next().cast<std::size_t>();
  layout.segments = cuts.next().cast<std::size_t>();
  layout.borders = cuts.entries<std::int64_t>(layout.owners() * layout.segments + 1);
  return layout;
}

inline Buffers buffers_in(Items& state, const Layout& layout, std::size_t record, bool needs_sent) {
  const std::size_t whole = layout.rows() * record;
  const std::size_t owned = layout.range(layout.position).count * record;
  auto* const sent = state.entries<std::uint8_t>(whole, !needs_sent);
  auto* const arrived = state.entries<std::uint8_t>(layout.peers * owned);
  return {sent, arrived, state.entries<std::uint8_t>(whole * layout.has_owners())};
}

// The state is that of `QuantizedShard.native_state`.
template <class T>
ValueStep<T> without_references(Share<T> share, Items state, int bits) {
  const Layout& layout = share.layout;
  const std::size_t all = layout.rows() * kRow;
  share.buffers = buffers_in(state, layout, few_bits::record_bytes(bits), layout.has_owners());
  auto* const square = state.entries<std::uint16_t>(all);
  auto* const residual = state.entries<std::uint16_t>(all, true);
  auto* const owned =
      state.entries<std::uint16_t>(layout.range(layout.position).count * kRow, true);
  return {share, bits, square, residual, owned};
}

template <class T>
Sender<T> sender_in(Items& state, std::size_t copied, std::size_t sent) {
  T* const copy = state.entries<T>(copied);
  const auto* const error = state.entries<delta::Half<T>>(sent);
  return {copy, error, state.entries<delta::Half<T>>(sent)};
}

// The state is that of `ReferenceVectors.native_state`.
template <class T>
DeltaStep<T> with_references(Share<T> share, Items state, bool is_late) {
  const Layout& layout = share.layout;
  const std::size_t all = layout.rows() * kRow;
  const std::size_t owned = layout.range(layout.position).count * kRow;
  share.buffers = buffers_in(state, layout, delta::Format<T>::kBytes, true);
  const auto* const square = state.entries<std::uint16_t>(all);
  auto* const spare = state.entries<std::uint16_t>(all);
  const auto own = sender_in<T>(state, all, all);
  const auto owner = sender_in<T>(state, all * layout.has_owners(), owned * layout.has_owners());
  T* const mirrors = state.entries<T>((layout.peers - 1) * owned);
  return {share, square, spare, own, owner, mirrors, is_late, state.next().cast<bool>()};
}

}  // namespace paropt::quantized::bindings
