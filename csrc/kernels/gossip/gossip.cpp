#include "gossip.hpp"

#include <atomic>
#include <cmath>
#include <limits>

#include "base/parallel.hpp"
#include "kernels/quantization/few_bits.hpp"

#define PAROPT_LOOPS "kernels/gossip/gossip_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::gossip {
namespace {

constexpr std::size_t kTile = 16 * few_bits::kRow;  // entries that stay in the L1 cache
constexpr std::size_t kWorkPerEntry = 8;

template <class Visit>
void for_each_tile(std::size_t n, const Visit& visit) {
  parallel_for(ceil_div(n, kTile), kWorkPerEntry * n,
               [&](std::size_t tile) { visit(tile * kTile, std::min(kTile, n - tile * kTile)); });
}

std::size_t bytes_before(std::size_t entry, int bits) {
  return entry / few_bits::kRow * few_bits::record_bytes(bits);
}

template <class T>
void add_records(const std::uint8_t* records, int bits, T* copy, std::size_t count) {
  alignas(64) float change[kTile];
  alignas(64) std::uint16_t square[kTile] = {};
  few_bits::decode<float>({records, 1}, square, bits, {0, INFINITY}, {{change, count}});
  PAROPT_DISPATCH(add_finite(copy, change, count));
}

template <class T>
void write_records(const T* params, const T* copy, std::size_t count, T share, int bits,
                   std::uint8_t* records) {
  alignas(64) float change[kTile];
  alignas(64) std::uint16_t residual[kTile] = {};
  alignas(64) static constexpr std::uint16_t kSquare[kTile] = {};
  PAROPT_DISPATCH(narrow_difference(share, params, copy, count, change));
  few_bits::encode<float>({{change, count}}, residual, kSquare, bits, records);
}

}  // namespace

template <class T>
void extrapolate(T* params, T* velocity, std::size_t n, T momentum) {
  for_each_tile(n, [=](std::size_t at, std::size_t count) {
    PAROPT_DISPATCH(decay_and_add(params + at, velocity + at, momentum, count));
  });
}

template <class T>
std::size_t publish(T* params, T* copy, std::size_t n, T share, int bits, std::uint8_t* message,
                    T* velocity, T momentum) {
  std::atomic<std::size_t> nonfinite{0};
  for_each_tile(n, [&](std::size_t at, std::size_t count) {
    if (velocity != nullptr) {
      PAROPT_DISPATCH(decay_and_add(params + at, velocity + at, momentum, count));
    }
    if (const unsigned found = PAROPT_DISPATCH(count_nonfinite(params + at, count)))
      nonfinite += found;
    if (bits == 0) {
      PAROPT_DISPATCH(add_difference(copy + at, share, params + at, copy + at, count));
    } else {
      std::uint8_t* records = message + bytes_before(at, bits);
      write_records(params + at, copy + at, count, share, bits, records);
      add_records(records, bits, copy + at, count);
    }
  });
  return nonfinite;
}

template <class T>
void pull(T* params, const T* own, std::size_t n, int bits,
          const std::vector<Neighbor<T>>& neighbors, T* velocity) {
  for_each_tile(n, [&](std::size_t at, std::size_t count) {
    alignas(64) T move[kTile];
    if (velocity != nullptr) std::fill_n(move, count, T{0});
    for (const auto& [copy, message, weight] : neighbors) {
      if (message != nullptr) add_records(message + bytes_before(at, bits), bits, copy + at, count);
      if (velocity != nullptr) {
        PAROPT_DISPATCH(add_unequal(move, weight, copy + at, own + at, count));
      } else {
        PAROPT_DISPATCH(add_difference(params + at, weight, copy + at, own + at, count));
      }
    }
    if (velocity != nullptr) PAROPT_DISPATCH(add_to_both(params + at, velocity + at, move, count));
  });
}

template void extrapolate(float*, float*, std::size_t, float);
template void extrapolate(double*, double*, std::size_t, double);
template std::size_t publish(float*, float*, std::size_t, float, int, std::uint8_t*, float*, float);
template std::size_t publish(double*, double*, std::size_t, double, int, std::uint8_t*, double*,
                             double);
template void pull(float*, const float*, std::size_t, int, const std::vector<Neighbor<float>>&,
                   float*);
template void pull(double*, const double*, std::size_t, int, const std::vector<Neighbor<double>>&,
                   double*);

}  // namespace paropt::gossip
