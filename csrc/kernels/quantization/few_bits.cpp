#include "few_bits.hpp"

#include <algorithm>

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

template <class T>
std::size_t rows_of(const std::vector<Piece<T>>& pieces) {
  std::size_t n = 0;
  for (const auto& piece : pieces) n += piece.n;
  return ceil_div(n, kRow);
}

std::uint16_t* row_of(std::uint16_t* residual, std::size_t row) {
  return residual == nullptr ? nullptr : residual + row * kRow;
}

// Walks through the pieces of a gradient, row by row.
template <class T>
class Rows {
 public:
  Rows(const std::vector<Piece<T>>& pieces, std::size_t first)
      : piece_(pieces.data()), end_(piece_ + pieces.size()), at_(first * kRow) {}

  // Return the next row and pass it; null, without passing it, unless it lies within one piece.
  T* whole() {
    skip_passed();
    if (piece_ == end_ || piece_->n - at_ < kRow) return nullptr;
    at_ += kRow;
    return piece_->entries + (at_ - kRow);
  }

  // Pass the next row, and call visit(entries, offset in the row, count) for each of its parts.
  template <class Visit>
  void parts(const Visit& visit) {
    for (std::size_t done = 0; done < kRow && piece_ != end_; skip_passed()) {
      const std::size_t count = std::min(kRow - done, piece_->n - at_);
      visit(piece_->entries + at_, done, count);
      done += count, at_ += count;
    }
  }

 private:
  void skip_passed() {
    while (piece_ != end_ && at_ >= piece_->n) at_ -= piece_++->n;
  }

  const Piece<T>*piece_, *end_;
  std::size_t at_;
};

}  // namespace

template <class T>
void encode(const std::vector<Piece<const T>>& gradient, std::uint16_t* residual,
            const std::uint16_t* square, int bits, std::uint8_t* out) {
  const std::size_t bytes = record_bytes(bits);
  const auto encode_one =
      with_bits(bits, [](auto kBits) { return PAROPT_DISPATCH(encode_row<kBits(), T>); });
  share_rows(rows_of(gradient), [&](std::size_t first, std::size_t end) {
    Rows rows(gradient, first);
    T joined[kRow];
    for (std::size_t row = first; row < end; ++row) {
      const T* entries = rows.whole();
      if (entries == nullptr) {
        std::fill_n(joined, kRow, T{});
        rows.parts([&](const T* part, auto at, auto n) { std::copy_n(part, n, joined + at); });
        entries = joined;
      }
      encode_one(entries, row_of(residual, row), square + row * kRow, out + row * bytes);
    }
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
void decode(Messages messages, std::uint16_t* square, int bits, Update update,
            const std::vector<Piece<T>>& gradient) {
  const std::size_t bytes = record_bytes(bits), count = rows_of(gradient);
  const auto decode_one =
      with_bits(bits, [](auto kBits) { return PAROPT_DISPATCH(decode_row<kBits(), T>); });
  share_rows(count, [&](std::size_t first, std::size_t end) {
    Rows rows(gradient, first);
    T joined[kRow];
    for (std::size_t row = first; row < end; ++row) {
      T* entries = rows.whole();
      const Records records = {messages.bytes + row * bytes, messages.count, count * bytes};
      decode_one(records, square + row * kRow, update, entries == nullptr ? joined : entries);
      if (entries == nullptr) {
        rows.parts([&](T* part, auto at, auto n) { std::copy_n(joined + at, n, part); });
      }
    }
  });
}

#define PAROPT_FEW_BITS(T)                                                                       \
  template void encode(const std::vector<Piece<const T>>&, std::uint16_t*, const std::uint16_t*, \
                       int, std::uint8_t*);                                                      \
  template void decode(Messages, std::uint16_t*, int, Update, const std::vector<Piece<T>>&);
PAROPT_FEW_BITS(float)
PAROPT_FEW_BITS(Float16)
PAROPT_FEW_BITS(BFloat16)

}  // namespace paropt::few_bits
