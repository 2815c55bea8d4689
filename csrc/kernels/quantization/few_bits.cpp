#include "few_bits.hpp"

#include <algorithm>

#include "rows.hpp"

#define PAROPT_LOOPS "kernels/common/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/few_bits_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::few_bits {
namespace {

std::uint16_t* row_of(std::uint16_t* residual, std::size_t row) {
  return residual == nullptr ? nullptr : residual + row * kRow;
}

}  // namespace

template <class T>
void encode(Segmented<const T> gradient, std::size_t n, std::uint16_t* residual,
            const std::uint16_t* square, int bits, std::uint8_t* out) {
  const std::size_t bytes = record_bytes(bits);
  const auto encode_one =
      with_bits(bits, [](auto kBits) { return PAROPT_DISPATCH(encode_row<kBits(), T>); });
  for_rows(gradient, n, [&](const T* entries, std::size_t row) {
    encode_one(entries, row_of(residual, row), square + row * kRow, out + row * bytes);
  });
}

void combine(Messages messages, std::uint16_t* residual, const std::uint16_t* square,
             std::size_t rows, int bits, std::uint8_t* out, std::size_t stride) {
  const std::size_t bytes = record_bytes(bits), whole = std::max(rows, stride);
  const auto combine_one =
      with_bits(bits, [](auto kBits) { return PAROPT_DISPATCH(combine_row<kBits()>); });
  const auto of_rows = [&](std::size_t first, std::size_t end) {
    for (std::size_t row = first; row < end; ++row) {
      const Records records = {messages.bytes + row * bytes, messages.count, whole * bytes};
      combine_one(records, row_of(residual, row), square + row * kRow, out + row * bytes);
    }
  };
  share_rows(rows, of_rows, messages.count);
}

template <class T>
KeyOf<T> decode(Messages messages, std::uint16_t* square, int bits, Update update,
                Segmented<T> gradient, std::size_t n, std::size_t stride) {
  const std::size_t bytes = record_bytes(bits), count = std::max(ceil_div(n, kRow), stride);
  const auto decode_one =
      with_bits(bits, [](auto kBits) { return PAROPT_DISPATCH(decode_row<kBits(), T>); });
  LargestKey<T> largest;
  for_rows(gradient, n, [&](T* entries, std::size_t row) {
    const Records records = {messages.bytes + row * bytes, messages.count, count * bytes};
    decode_one(records, square + row * kRow, update, entries);
    largest.include(entries, 64);
  });
  return largest.key();
}

#define PAROPT_FEW_BITS(T)                                                                         \
  template void encode(Segmented<const T>, std::size_t, std::uint16_t*, const std::uint16_t*, int, \
                       std::uint8_t*);                                                             \
  template KeyOf<T> decode(Messages, std::uint16_t*, int, Update, Segmented<T>, std::size_t,       \
                           std::size_t);
PAROPT_FEW_BITS(float)
PAROPT_FEW_BITS(double)
PAROPT_FEW_BITS(Float16)
PAROPT_FEW_BITS(BFloat16)

}  // namespace paropt::few_bits
