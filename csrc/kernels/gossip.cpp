#include "gossip.hpp"

#include <cmath>

#include "base/parallel.hpp"
#include "few_bits.hpp"

#define PAROPT_LOOPS "kernels/gossip_loops.hpp"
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

}  // namespace

template <class T>
void publish(const T* params, T* copy, std::size_t n, T share, int bits, std::uint8_t* message) {
  for_each_tile(n, [=](std::size_t at, std::size_t count) {
    alignas(64) float change[kTile];
    alignas(64) std::uint16_t residual[kTile] = {};
    alignas(64) static constexpr std::uint16_t kSquare[kTile] = {};
    std::uint8_t* records = message + bytes_before(at, bits);
    PAROPT_DISPATCH(narrow_difference(share, params + at, copy + at, count, change));
    few_bits::encode<float>({{change, count}}, residual, kSquare, bits, records);
    add_records(records, bits, copy + at, count);
  });
}

template <class T>
void pull(T* params, const T* own, std::size_t n, int bits,
          const std::vector<Neighbor<T>>& neighbors) {
  for_each_tile(n, [&](std::size_t at, std::size_t count) {
    for (const auto& [copy, message, weight] : neighbors) {
      if (message != nullptr) add_records(message + bytes_before(at, bits), bits, copy + at, count);
      PAROPT_DISPATCH(add_difference(params + at, weight, copy + at, own + at, count));
    }
  });
}

template void publish(const float*, float*, std::size_t, float, int, std::uint8_t*);
template void publish(const double*, double*, std::size_t, double, int, std::uint8_t*);
template void pull(float*, const float*, std::size_t, int, const std::vector<Neighbor<float>>&);
template void pull(double*, const double*, std::size_t, int, const std::vector<Neighbor<double>>&);

}  // namespace paropt::gossip
