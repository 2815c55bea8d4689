// The kernels of paropt_hpc/kernels/reference/gossip.py, vectors.py and gradient_tracking.py.
#pragma once

#include "bindings/cuda/quantized.hpp"
#include "cuda/gossip.cuh"

namespace paropt::bindings {

namespace gossip = cuda::gossip;

// Let f(vectors, stream) enqueue work on a rank's vectors; `own` and `velocity` may be empty.
template <class F>
void on_vectors(Call& call, const Span& params, const Span& own, const Span& velocity, F f) {
  on_vector(call, params, [&](auto* x, auto stream) {
    using T = Entry<decltype(x)>;
    const std::size_t n = params.size;
    f(gossip::Vectors<T>{x, own.first<T>(n, true), velocity.first<T>(n, true), n}, stream);
  });
}

// With 0 bits, there is none.
inline std::uint8_t* message_of(const Span& message, std::size_t n, int bits) {
  return bits == 0 ? nullptr : records_in(message, ceil_div(n, kRow) * record_bytes(bits));
}

template <class Row>
gossip::Table<Row> table_of(Context& gpu, const std::vector<Row>& rows) {
  return {gpu.table(rows.data(), rows.size()), rows.size()};
}

inline Needs needs_of(std::size_t rows) { return rows > 0 ? Needs::kTables : Needs::kPlain; }

inline void gossip_extrapolate(const Span& params, const Span& velocity, double momentum) {
  Call call({params, velocity}, Needs::kPlain);
  on_vectors(call, params, {}, velocity, [&](auto v, auto stream) {
    gossip::extrapolate<Entry<decltype(v.own)>>(v, momentum, stream);
  });
}

inline void gossip_publish(const Span& params, const Span& copy, double share, int bits,
                           const Span& message, const Span& velocity, double momentum,
                           const Span& counts) {
  Call call({params, copy, velocity, message, counts}, Needs::kPlain);
  on_vectors(call, params, copy, velocity, [&](auto v, auto stream) {
    gossip::publish<Entry<decltype(v.own)>>(v, momentum, share, bits,
                                            message_of(message, v.n, bits),
                                            counts.first<std::int64_t>(2), stream);
  });
}

// A neighbor is its copy, its message and its weight.
inline void gossip_pull(const Span& params, const Span& own, int bits,
                        const std::vector<std::tuple<Span, Span, double>>& given,
                        const Span& velocity, double retention) {
  std::vector<Span> arrays = {params, own, velocity};
  std::vector<gossip::Neighbor> neighbors;
  for (const auto& [copy, message, weight] : given) {
    arrays.insert(arrays.end(), {copy, message});
    neighbors.push_back(
        {copy.first<char>(params.bytes()), message_of(message, params.size, bits), weight});
  }
  Call call(arrays, needs_of(given.size()));
  on_vectors(call, params, own, velocity, [&](auto v, auto stream) {
    gossip::pull<Entry<decltype(v.own)>>(v, bits, table_of(call.gpu, neighbors), retention, stream);
  });
}

inline void weighted_sum(const Span& out, const Span& own, double own_weight,
                         std::vector<Span> copies, const std::vector<double>& weights) {
  require(copies.size() == weights.size(), "each copy needs a weight");
  std::vector<gossip::Neighbor> neighbors;
  for (const Span& copy : copies) {
    neighbors.push_back({copy.first<char>(out.bytes()), nullptr, weights[neighbors.size()]});
  }
  copies.insert(copies.begin(), {out, own});
  Call call(copies, needs_of(weights.size()));
  on_vectors(call, out, own, {}, [&](auto v, auto stream) {
    gossip::weighted_sum<Entry<decltype(v.own)>>(v, own_weight, table_of(call.gpu, neighbors),
                                                 stream);
  });
}

inline void keep_finite(const Span& vector) {
  Call call({vector}, Needs::kPlain);
  on_vector(call, vector,
            [&](auto* x, auto stream) { gossip::keep_finite(x, vector.size, stream); });
}

// The fields of `gradient_tracking.State`, and of each of its members.
using TrackedState = std::tuple<std::size_t, int, Span, Span, Span, Span, Span,
                                std::vector<std::tuple<Span, Span, Span, double>>>;

inline void gossip_track(const TrackedState& state, const std::array<double, 8>& f,
                         const Span& gradient, const Span& result, bool sends, bool may_lack) {
  const std::size_t n = std::get<0>(state), end = ceil_div(n, kRow) * kRow;
  const int bits = std::get<1>(state);
  const std::array<Span, 5> own = {std::get<2>(state), std::get<3>(state), std::get<4>(state),
                                   std::get<5>(state), std::get<6>(state)};
  const std::size_t item = own[0].itemsize;
  std::vector<Span> arrays = {result, gradient};
  arrays.insert(arrays.end(), own.begin(), own.end());
  std::vector<gossip::Member> members;
  for (const auto& [copy, square, message, weight] : std::get<7>(state)) {
    arrays.insert(arrays.end(), {copy, square, message});
    const std::size_t half = bits ? end / kRow * record_bytes(bits) : n * item;
    members.push_back({copy.first<char>(end * item), square.first<std::uint16_t>(bits ? end : 0),
                       records_in(message, 2 * half), weight});
  }
  if (n == 0) return;
  Call call(arrays, Needs::kTables);
  on_vector(call, own[0], [&](auto* x, auto stream) {
    using T = Entry<decltype(x)>;
    const auto v = [&](int i) { return own[i].first<T>(end); };
    gossip::track<T>(
        {v(0), v(1), v(2), v(3), v(4), gradient.first<T>(n, true), result.first<T>(n, true), n,
         f[0], f[1], f[2], f[3], f[4], f[5], f[6], f[7], sends, may_lack},
        bits, table_of(call.gpu, members), stream);
  });
}

inline void gossip_settle(const Span& params, const Span& at, const Span& update, double inverse) {
  Call call({params, at, update}, Needs::kPlain);
  on_vectors(call, params, at, update, [&](auto v, auto stream) {
    gossip::settle<Entry<decltype(v.own)>>(v, inverse, stream);
  });
}

inline void bind_gossip(py::module_& m) {
  using py::arg;
  m.def("gossip_extrapolate", &gossip_extrapolate);
  m.def("gossip_publish", &gossip_publish);
  m.def("gossip_pull", &gossip_pull, arg("params"), arg("own"), arg("bits"), arg("neighbors"),
        arg("velocity"), arg("retention") = 1.0);
  m.def("gossip_track", &gossip_track, arg("state"), arg("factors"), arg("gradient"), arg("result"),
        arg("sends"), arg("may_lack") = false);
  m.def("gossip_settle", &gossip_settle);
  m.def("weighted_sum", &weighted_sum);
  m.def("scale", [](const Span& x, double factor) { weighted_sum(x, x, factor, {}, {}); });
  m.def("keep_finite", &keep_finite);
}

}  // namespace paropt::bindings
