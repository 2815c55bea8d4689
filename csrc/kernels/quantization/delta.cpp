#include "delta.hpp"

#include <algorithm>
#include <cmath>

#include "few_bits.hpp"
#include "rows.hpp"

#define PAROPT_LOOPS "kernels/common/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/few_bits_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/delta_vectors.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/delta_loops.hpp"
#include "base/foreach_isa.hpp"

// Every pass computes in standard arithmetic: reference vectors would drift apart if only some
// ranks flushed subnormal numbers to zero.
namespace paropt::delta {

using few_bits::for_rows;
using few_bits::share_rows;

template <class T>
void encode(Segmented<const T> source, std::size_t n, Encoder<T> encoder, Late<T> late) {
  const StandardArithmetic standard;
  const auto apply_one = PAROPT_DISPATCH(delta_rows::apply<T>);
  const auto encode_one = PAROPT_DISPATCH(delta_rows::encode<T>);
  for_rows(source, n, [&](const T* given, std::size_t row) {
    apply_one(late, row);
    encode_one(given, encoder, row);
  });
}

template <class T>
void combine(Senders<T> senders, std::size_t rows, Encoder<T> encoder, Late<T> late) {
  const StandardArithmetic standard;
  const auto apply_one = PAROPT_DISPATCH(delta_rows::apply<T>);
  const auto combine_one = PAROPT_DISPATCH(delta_rows::combine<T>);
  const auto of_rows = [&](std::size_t first, std::size_t end) {
    for (std::size_t row = first; row < end; ++row) {
      apply_one(late, row);
      combine_one(senders, encoder, row);
    }
  };
  share_rows(rows, of_rows, senders.count);
}

template <class T>
T decode(Senders<T> senders, Squares squares, Segmented<T> target, std::size_t n, Late<T> late) {
  const StandardArithmetic standard;
  const auto apply_one = PAROPT_DISPATCH(delta_rows::apply<T>);
  const auto decode_one = PAROPT_DISPATCH(delta_rows::decode<T>);
  few_bits::LargestKey<T> largest;
  for_rows(target, n, [&](T* mean, std::size_t row) {
    apply_one(late, row);
    decode_one(senders, squares, row, mean);
    largest.include(mean, kBlock);
  });
  return few_bits::magnitude_of<T>(largest.key());
}

template <class T>
void apply(Late<T> late, std::size_t rows) {
  const StandardArithmetic standard;
  const auto apply_one = PAROPT_DISPATCH(delta_rows::apply<T>);
  share_rows(rows, [&](std::size_t first, std::size_t end) {
    for (std::size_t row = first; row < end; ++row) apply_one(late, row);
  });
}

void add_energies(const double* samples, std::size_t steps, std::size_t n,
                  const std::int64_t* arrays, double* of_deltas, double* of_values) {
  for (std::size_t i = 0; i < n; ++i) {
    double changes = 0;
    double values = 0;
    for (std::size_t step = 1; step < steps; ++step) {
      const double before = samples[(step - 1) * n + i];
      const double now = samples[step * n + i];
      changes += (now - before) * (now - before);
      values += now * now + before * before;
    }
    if (!std::isfinite(values)) continue;
    of_deltas[arrays[i]] += changes;
    of_values[arrays[i]] += values / 2;
  }
}

#define PAROPT_DELTA(T)                                                       \
  template void encode(Segmented<const T>, std::size_t, Encoder<T>, Late<T>); \
  template void combine(Senders<T>, std::size_t, Encoder<T>, Late<T>);        \
  template T decode(Senders<T>, Squares, Segmented<T>, std::size_t, Late<T>); \
  template void apply(Late<T>, std::size_t);
PAROPT_DELTA(float)
PAROPT_DELTA(double)

}  // namespace paropt::delta
