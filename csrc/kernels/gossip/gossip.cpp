#include "gossip.hpp"

#include <atomic>
#include <cmath>
#include <limits>

#include "base/balanced.hpp"
#include "base/parallel.hpp"
#include "kernels/quantization/few_bits.hpp"

#define PAROPT_LOOPS "kernels/common/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/few_bits_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/gossip/gossip_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::gossip {
namespace {

using few_bits::kRow;
constexpr std::size_t kWorkPerEntry = 8;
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

template <class T>
Nonfinite run(const Pass<T>& pass) {
  const StandardArithmetic standard;
  std::atomic<std::int64_t> all{0}, nans{0};
  const std::size_t rows = ceil_div(pass.n, kRow);
  parallel_balanced(rows / kGrain, threads(pass.n), [&](std::size_t part, std::size_t parts) {
    const std::size_t end = std::min(pass.n, rows * (part + 1) / parts * kRow);
    const Nonfinite found = run_range(pass, rows * part / parts * kRow, end);
    if (found.all) all += found.all, nans += found.nans;
  });
  return {all, nans};
}

}  // namespace

const Kernels& kernels() {
  static const Kernels table{{run<float>, run<double>}, threads};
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
