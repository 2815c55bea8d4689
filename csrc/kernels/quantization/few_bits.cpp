#include "few_bits.hpp"

#include <algorithm>
#include <atomic>

#include "base/parallel.hpp"

#define PAROPT_LOOPS "kernels/common/vector_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/few_bits_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::few_bits {
namespace {

// A row takes several times as long as a row of the simpler kernels, so threads pay sooner.
constexpr std::size_t kWorkPerEntry = 8;

// Call visit(first, end) for one range of rows on each thread.
template <class Visit>
void share_rows(std::size_t rows, const Visit& visit) {
  parallel_shares(rows, 1, threads_for(rows * kRow * kWorkPerEntry), visit);
}

std::uint16_t* row_of(std::uint16_t* residual, std::size_t row) {
  return residual == nullptr ? nullptr : residual + row * kRow;
}

// Call visit(entries, number) for each row. The last one is padded with zeros.
template <class T, class Visit>
void for_rows(Segmented<T> gradient, std::size_t n, const Visit& visit) {
  const auto of_part = [&](T* part, std::size_t at, std::size_t count) {
    for (; count >= kRow; part += kRow, at += kRow, count -= kRow) visit(part, at / kRow);
    if (count == 0) return;
    std::remove_const_t<T> padded[kRow] = {};
    if constexpr (std::is_const_v<T>) std::copy_n(part, count, padded);
    visit(padded, at / kRow);
    if constexpr (!std::is_const_v<T>) std::copy_n(padded, count, part);
  };
  share_rows(ceil_div(n, kRow), [&](std::size_t first, std::size_t end) {
    gradient.for_each(first * kRow, std::min(n, end * kRow), of_part, kRow);
  });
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
             std::size_t rows, int bits, std::uint8_t* out) {
  const std::size_t bytes = record_bytes(bits);
  const auto combine_one =
      with_bits(bits, [](auto kBits) { return PAROPT_DISPATCH(combine_row<kBits()>); });
  share_rows(rows, [&](std::size_t first, std::size_t end) {
    for (std::size_t row = first; row < end; ++row) {
      const Records records = {messages.bytes + row * bytes, messages.count, rows * bytes};
      combine_one(records, row_of(residual, row), square + row * kRow, out + row * bytes);
    }
  });
}

template <class T>
KeyOf<T> decode(Messages messages, std::uint16_t* square, int bits, Update update,
                Segmented<T> gradient, std::size_t n) {
  const std::size_t bytes = record_bytes(bits), count = ceil_div(n, kRow);
  const auto decode_one =
      with_bits(bits, [](auto kBits) { return PAROPT_DISPATCH(decode_row<kBits(), T>); });
  std::atomic<KeyOf<T>> largest{0};
  for_rows(gradient, n, [&](T* entries, std::size_t row) {
    const Records records = {messages.bytes + row * bytes, messages.count, count * bytes};
    decode_one(records, square + row * kRow, update, entries);
    KeyOf<T> own = 0, seen = largest;
    for (std::size_t i = 0; i < kRow; i += 64) own = std::max(own, key_of(entries[i]));
    while (seen < own && !largest.compare_exchange_weak(seen, own)) continue;
  });
  return largest;
}

#define PAROPT_FEW_BITS(T)                                                                         \
  template void encode(Segmented<const T>, std::size_t, std::uint16_t*, const std::uint16_t*, int, \
                       std::uint8_t*);                                                             \
  template KeyOf<T> decode(Messages, std::uint16_t*, int, Update, Segmented<T>, std::size_t);
PAROPT_FEW_BITS(float)
PAROPT_FEW_BITS(Float16)
PAROPT_FEW_BITS(BFloat16)

}  // namespace paropt::few_bits
