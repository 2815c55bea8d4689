// A warp takes a row at a time. Lane l keeps the entries l, l + 32 and so on in registers, so all
// accesses coalesce, and no warp waits for another.
//
// nvcc builds this file into `_cuda`. Without that module, paropt_hpc/kernels/nvrtc.py compiles the
// kernels alone at run time, and launches them: it names their parameters and the size of a block.
#include <type_traits>

#include "cuda/few_bits_rows.cuh"

#ifndef __CUDACC_RTC__
#include "cuda_common.cuh"
#include "few_bits.cuh"
#endif

namespace paropt::cuda {
namespace few_bits_kernels {

using few_bits::Messages;
using few_bits::narrow;
using few_bits::Pieces;
using few_bits::Update;

__device__ __forceinline__ float value_of(float x) { return x; }
__device__ __forceinline__ float value_of(double x) { return static_cast<float>(x); }
template <class T>
__device__ __forceinline__ float value_of(T x) {
  return to_float(x);
}

// Add the residual to x, which is in units of the sizes, in each block in which it is not stale.
// sum(k, error) is the k-th entry with its error.
template <int kBits, class Sum>
__device__ __forceinline__ void add_residual(float* x, const Sizes& sizes, std::size_t row,
                                             const std::uint16_t* residual, Sum sum) {
  constexpr unsigned kCount = Layout<kBits>::kBlock / kWarp;
  if (residual == nullptr) return;
  float error[kEach];
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) error[k] = widen(residual[entry_of(row, k)]);
#pragma unroll
  for (unsigned first = 0; first < kEach; first += kCount) {
    unsigned old_peak = 0, new_peak = 0;
#pragma unroll
    for (unsigned k = first; k < first + kCount; ++k) {
      const unsigned key = key_of(error[k] / sizes.of[k]);
      old_peak = key > old_peak ? key : old_peak;
      new_peak = key_of(x[k]) > new_peak ? key_of(x[k]) : new_peak;
    }
    old_peak = warp_max(old_peak);
    if (few_bits::is_stale<kBits>(old_peak, warp_max(new_peak))) continue;
#pragma unroll
    for (unsigned k = first; k < first + kCount; ++k) x[k] = sum(k, error[k]);
  }
}

// Write the record of x, which is in units of the sizes, and keep its error if there is a residual.
template <int kBits>
__device__ __forceinline__ void quantize_row(const float* x, const Sizes& sizes, std::size_t row,
                                             std::uint16_t* residual, std::uint8_t* out) {
  std::uint8_t* const record = out + row * Layout<kBits>::kBytes;
  if (residual == nullptr) {
    return write_row<kBits, Aligned>(x, true, record, [](unsigned, float, float) {});
  }
  write_row<kBits, Aligned>(x, false, record, [&](unsigned k, float code, float scale) {
    const bool kept = sizes.known && few_bits::feeds_back(scale);
    const float error = (x[k] - code * scale) * sizes.of[k];
    residual[entry_of(row, k)] = kept ? narrow(error) : 0;
  });
}

// The mean of the messages for a lane's entries, in units of the sizes.
template <int kBits>
__device__ __forceinline__ void mean_of(Messages messages, std::size_t row, std::size_t rows,
                                        float* mean) {
  mean_of_rows<kBits, Aligned>(messages.count, mean, [&](std::size_t message) {
    return messages.bytes + (message * rows + row) * Layout<kBits>::kBytes;
  });
}

// Begin to fetch what a later turn of the warp reads of the messages and the squares.
template <int kBits>
__device__ __forceinline__ void prefetch_mean(Messages messages, const std::uint16_t* square,
                                              std::size_t row, std::size_t rows) {
  if (row >= rows) return;
  prefetch_row(square, row);
#pragma unroll 1
  for (std::size_t message = 0; message < messages.count; ++message) {
    prefetch(messages.bytes + (message * rows + row) * Layout<kBits>::kBytes,
             Layout<kBits>::kBytes);
  }
}

// A lane's entries of a row in a piece are at[0], at[kWarp] and so on, below `size` in the row.
template <class T>
struct RowInPiece {
  T* at;
  unsigned size;
  bool has_next;  // whether the warp's next row is a whole one of this piece
};

// Call visit(row, RowInPiece) for the rows of this warp. No GPU has room for 2^31 of them, and
// narrow numbers save registers.
template <class T, class Visit>
__device__ __forceinline__ void for_rows(const Pieces& pieces, Visit visit) {
  const unsigned step = gridDim.x * kWarps;
  auto row = static_cast<unsigned>(first_row());
#pragma unroll 1
  for (unsigned number = 0; number < pieces.count; ++number) {
    const Pieces::Piece& piece = pieces.at[number];
    const auto first = static_cast<unsigned>(piece.begin / kRow);
    const auto whole = static_cast<unsigned>(piece.end / kRow);
    const auto rest = static_cast<unsigned>(piece.end % kRow);
    for (; row < whole + (rest > 0); row += step) {
      T* const at = static_cast<T*>(piece.data) + entry_of(row - first, 0);
      visit(row, RowInPiece<T>{at, row < whole ? unsigned{kRow} : rest, row + step < whole});
    }
  }
}

// Blocks on a multiprocessor, with which no register spills.
template <int kBits>
constexpr unsigned kResident = kTightly<(kBits < 4 ? 3 : 4)>;

template <int kBits, class T>
__global__ void __launch_bounds__(kThreads, kResident<kBits>)
    encode_kernel(const Pieces gradient, std::uint16_t* residual, const std::uint16_t* square,
                  std::uint8_t* out) {
  for_rows<const T>(gradient, [&](std::size_t row, RowInPiece<const T> own) {
    T loaded[kEach] = {};
    float entries[kEach], x[kEach];
    // All loads come first: a division has a branch, across which the compiler moves none.
    for_entries(own.size, [&](unsigned k) { loaded[k] = own.at[k * kWarp]; });
    if (own.has_next) {
      prefetch_row(own.at - lane_number(), row_step());
      prefetch_row(square, row + row_step());
    }
    if (residual != nullptr) prefetch_row(residual, row);
    const Sizes sizes(square, row);
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      entries[k] = value_of(loaded[k]);
      x[k] = entries[k] / sizes.of[k];
    }
    add_residual<kBits>(x, sizes, row, residual, [&](unsigned k, float error) {
      return (entries[k] + error) / sizes.of[k];
    });
    quantize_row<kBits>(x, sizes, row, residual, out);
  });
}

template <int kBits>
__global__ void combine_kernel(Messages messages, std::uint16_t* residual,
                               const std::uint16_t* square, std::size_t rows, std::uint8_t* out) {
  for (std::size_t row = first_row(); row < rows; row += row_step()) {
    prefetch_mean<kBits>(messages, square, row + row_step(), rows);
    const Sizes sizes(square, row);
    float x[kEach];
    mean_of<kBits>(messages, row, rows, x);
    add_residual<kBits>(x, sizes, row, residual,
                        [&](unsigned k, float error) { return x[k] + error / sizes.of[k]; });
    quantize_row<kBits>(x, sizes, row, residual, out);
  }
}

template <class T>
__device__ __forceinline__ T as_gradient(float mean) {
  if (mean != mean) mean = widen(few_bits::kNan);
  if constexpr (sizeof(T) >= sizeof(float)) {
    return mean;
  } else {
    const bool saturates = std::is_same_v<T, Float16> && fabsf(mean) > few_bits::kMaxFloat16;
    return rounded<T>(saturates ? copysignf(few_bits::kMaxFloat16, mean) : mean);
  }
}

template <int kBits, class T>
__global__ void __launch_bounds__(kThreads, kResident<kBits>)
    decode_kernel(Messages messages, std::uint16_t* square, Update update, const Pieces gradient,
                  unsigned* nonfinite) {
  const std::size_t rows = ceil_div(gradient.at[gradient.count - 1].end, kRow);
  bool found = false;
  for_rows<T>(gradient, [&](std::size_t row, RowInPiece<T> own) {
    prefetch_mean<kBits>(messages, square, row + row_step(), rows);
    const Sizes sizes(square, row);
    float x[kEach];
    mean_of<kBits>(messages, row, rows, x);
    T mean[kEach];
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      mean[k] = as_gradient<T>(x[k] * sizes.of[k]);
      if (k % (Layout<kBits>::kBlock / kWarp) == 0) found |= is_nonfinite(mean[k]);
    }
    for_entries(own.size, [&](unsigned k) { own.at[k * kWarp] = mean[k]; });
    move_squares(x, sizes, update, row, square);
  });
  raise_if(found, nonfinite);
}

}  // namespace few_bits_kernels

#ifndef __CUDACC_RTC__

using namespace few_bits_kernels;

static unsigned grid_of(std::size_t n) { return grid_for(ceil_div(n, kRow * kWarps)); }
static unsigned grid_of(const Pieces& pieces) { return grid_of(pieces.at[pieces.count - 1].end); }

template <class T>
void few_bits_encode(const Pieces& gradient, std::uint16_t* residual, const std::uint16_t* square,
                     int bits, std::uint8_t* out, cudaStream_t stream) {
  few_bits::with_bits(bits, [&](auto constant) {
    launch(encode_kernel<decltype(constant)::value, T>, grid_of(gradient), stream, gradient,
           residual, square, out);
  });
}

void few_bits_combine(Messages messages, std::uint16_t* residual, const std::uint16_t* square,
                      std::size_t rows, int bits, std::uint8_t* out, cudaStream_t stream) {
  few_bits::with_bits(bits, [&](auto constant) {
    launch(combine_kernel<decltype(constant)::value>, grid_of(rows * kRow), stream, messages,
           residual, square, rows, out);
  });
}

template <class T>
void few_bits_decode(Messages messages, std::uint16_t* square, int bits, Update update,
                     const Pieces& gradient, unsigned* nonfinite, cudaStream_t stream) {
  few_bits::with_bits(bits, [&](auto constant) {
    launch(decode_kernel<decltype(constant)::value, T>, grid_of(gradient), stream, messages, square,
           update, gradient, nonfinite);
  });
}

#define PAROPT_CUDA_FEW_BITS(T)                                                              \
  template void few_bits_encode<T>(const Pieces&, std::uint16_t*, const std::uint16_t*, int, \
                                   std::uint8_t*, cudaStream_t);                             \
  template void few_bits_decode<T>(Messages, std::uint16_t*, int, Update, const Pieces&,     \
                                   unsigned*, cudaStream_t);
PAROPT_CUDA_FEW_BITS(float)
PAROPT_CUDA_FEW_BITS(double)
PAROPT_CUDA_FEW_BITS(Float16)
PAROPT_CUDA_FEW_BITS(BFloat16)

#endif

}  // namespace paropt::cuda
