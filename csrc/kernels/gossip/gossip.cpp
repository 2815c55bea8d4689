#include "gossip.hpp"

#include <atomic>
#include <cmath>
#include <limits>
#include <stdexcept>

#include "base/parallel.hpp"
#include "base/work_stealing.hpp"
#include "kernels/quantization/few_bits.hpp"

#define PAROPT_LOOPS "kernels/common/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/few_bits_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/gossip/gossip_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/gossip/tracking_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::gossip {
namespace {

using few_bits::kRow;
constexpr std::size_t kWorkPerEntry = 8;
constexpr std::size_t kAwakeFactor = 4;
constexpr std::size_t kGrain = 64;  // rows that a thread takes at least

// Only a quantized row that lies in several arrays is copied.
template <class T>
Nonfinite run_range(const Pass<T>& pass, std::size_t at, std::size_t end) {
  const auto run_contiguous = PAROPT_DISPATCH(gossip_pass<T>);
  Nonfinite found;
  for (std::size_t count; at < end; at += count) {
    const std::size_t position = (pass.first + at) * sizeof(T);
    const auto [data, bytes] = pass.params.find(position);
    count = std::min(bytes / sizeof(T), end - at);
    if (pass.bits && at + count < end) count -= count % kRow;
    if (count > 0) {
      found += run_contiguous(pass, reinterpret_cast<T*>(data), at, count);
      continue;
    }
    alignas(64) T joined[kRow];
    count = std::min(kRow, end - at);
    pass.params.read(position, count * sizeof(T), joined);
    found += run_contiguous(pass, joined, at, count);
    pass.params.write(position, count * sizeof(T), joined);
  }
  return found;
}

std::size_t threads(std::size_t n) { return threads_for(kWorkPerEntry * n); }

// Call body(first, end) for parts of [first, end) that begin rows, on all threads. A range of
// a longer vector, of `n` entries, may be shorter than is worth waking them: the last one has.
template <class Body>
void share_entries(std::size_t first, std::size_t end, std::size_t n, const Body& body) {
  const std::size_t rows = ceil_div(end - first, kRow);
  const std::size_t team = threads(std::min(n, kAwakeFactor * (end - first)));
  parallel_balanced(rows / kGrain, team, [&](std::size_t part, std::size_t parts) {
    body(first + rows * part / parts * kRow,
         std::min(end, first + rows * (part + 1) / parts * kRow));
  });
}

template <class T>
void track_as(const TrackingPass& pass) {
  const auto of = [](auto kBits) { return PAROPT_DISPATCH(track_rows<kBits(), T>); };
  const int bits = pass.state.bits;
  const auto run_rows = bits ? few_bits::with_bits(bits, of) : of(std::integral_constant<int, 0>());
  share_entries(pass.first, pass.end, pass.state.n,
                [&](std::size_t first, std::size_t end) { run_rows(pass, first, end); });
}

template <class T>
void settle_as(const Pieces& params, const T* at, T* update, T inverse) {
  const auto run_contiguous = PAROPT_DISPATCH(settle_all<T>);
  const std::size_t n = params.bytes() / sizeof(T);
  share_entries(0, n, n, [&](std::size_t first, std::size_t end) {
    const auto visit = [&](char* data, std::size_t offset, std::size_t bytes) {
      const std::size_t i = first + offset / sizeof(T);
      run_contiguous(reinterpret_cast<T*>(data), at + i, update + i, inverse, bytes / sizeof(T));
    };
    params.for_each(first * sizeof(T), (end - first) * sizeof(T), visit);
  });
}

template <class T>
Nonfinite run(const Pass<T>& pass) {
  const StandardArithmetic standard;
  std::atomic<std::int64_t> all{0}, nans{0};
  share_entries(0, pass.n, pass.params.bytes() / sizeof(T),
                [&](std::size_t first, std::size_t end) {
                  const Nonfinite found = run_range(pass, first, end);
                  if (found.all) all += found.all, nans += found.nans;
                });
  return {all, nans};
}

}  // namespace

void track(const TrackingPass& pass) {
  if (pass.result && pass.state.members.size() < 2) {
    throw std::invalid_argument("the state must have a neighbor");
  }
  const StandardArithmetic standard;
  pass.state.item == sizeof(float) ? track_as<float>(pass) : track_as<double>(pass);
}

void settle(const Pieces& params, std::size_t item, const void* at, void* update, double inverse) {
  const StandardArithmetic standard;
  const auto as = [&](auto zero) {
    using T = decltype(zero);
    settle_as<T>(params, static_cast<const T*>(at), static_cast<T*>(update), inverse);
  };
  item == sizeof(float) ? as(float{}) : as(double{});
}

const Kernels& kernels() {
  static const Kernels table{{run<float>, run<double>}, threads, track};
  return table;
}

template <class T>
void extrapolate(T* params, T* velocity, std::size_t n, T momentum) {
  publish<T>(params, nullptr, n, 0, 0, nullptr, velocity, momentum);
}

template <class T>
std::size_t publish(T* params, T* copy, std::size_t n, T share, int bits, std::uint8_t* message,
                    T* velocity, T momentum) {
  const Pieces whole(params, n * sizeof(T));
  return run<T>({whole, 0, n, velocity, copy, bits, nullptr, true, momentum, share, message}).all;
}

template <class T>
void pull(T* params, const T* own, std::size_t n, int bits,
          const std::vector<Neighbor<T>>& neighbors, T* velocity, T retention) {
  const Pieces whole(params, n * sizeof(T));
  Pass<T> pass{whole, 0, n, velocity, const_cast<T*>(own), bits, &neighbors};
  pass.retention = retention;
  run(pass);
}

template void extrapolate(float*, float*, std::size_t, float);
template void extrapolate(double*, double*, std::size_t, double);
template std::size_t publish(float*, float*, std::size_t, float, int, std::uint8_t*, float*, float);
template std::size_t publish(double*, double*, std::size_t, double, int, std::uint8_t*, double*,
                             double);
template void pull(float*, const float*, std::size_t, int, const std::vector<Neighbor<float>>&,
                   float*, float);
template void pull(double*, const double*, std::size_t, int, const std::vector<Neighbor<double>>&,
                   double*, double);

}  // namespace paropt::gossip
