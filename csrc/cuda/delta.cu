// As in few_bits.cu, a warp takes a row at a time and keeps it in registers.

#include "cuda/few_bits_rows.cuh"
#include "cuda_common.cuh"
#include "delta.cuh"

namespace paropt::cuda {
namespace delta_kernels {

using delta::Codes;
using delta::Format;
using delta::Half;
using delta::Head;
using delta::kRow;
using delta::only_if;
using few_bits_kernels::Aligned;
using few_bits_kernels::entry_of;
using few_bits_kernels::first_row;
using few_bits_kernels::for_entries;
using few_bits_kernels::kEach;
using few_bits_kernels::prefetch_row;
using few_bits_kernels::row_step;
using few_bits_kernels::size_of_row;
using few_bits_kernels::Sizes;
using Levels = few_bits_kernels::Plane<std::uint32_t, Codes::kWidth, Aligned>;

constexpr unsigned kCount = delta::kBlock / kWarp;  // a lane's entries of a block

template <unsigned kEntries = kCount, class T>
__device__ __forceinline__ std::int32_t largest_key(const T* x) {
  unsigned key = 0;
#pragma unroll
  for (unsigned k = 0; k < kEntries; ++k) {
    const unsigned next = delta::peak_key(x[k]);
    key = next > key ? next : key;
  }
  return static_cast<std::int32_t>(warp_max(key));
}

// The sizes of a lane's entries, with the row's largest one between 1 and 2.
struct RelativeSizes {
  float of[kEach];

  __device__ __forceinline__ explicit RelativeSizes(const Sizes& sizes) {
    const float factor = delta::size_factor(largest_key<kEach>(sizes.of));
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) of[k] = sizes.of[k] * factor;
  }
};

template <class T>
__device__ __forceinline__ bool restarts(const T* whole, const T* change, delta::Peaks<T> peaks) {
  if (!peaks.compete()) return true;
  const T to_grid = peaks.to_grid();
  std::int32_t saved = 0;
#pragma unroll
  for (unsigned k = 0; k < kCount; ++k) {
    saved += delta::energy_of(whole[k], to_grid) - delta::energy_of(change[k], to_grid);
  }
  return warp_sum(saved) <= 0;
}

// Write the levels of a block with this peak, and return its scale.
template <class T>
__device__ __forceinline__ T quantize(const T* values, T peak, bool lifts, float reach,
                                      const float* size, unsigned* levels) {
  if (peak < Format<T>::kSmallestPeak) return 0;
  const T inverse = 1 / peak;
  float x[kCount];
#pragma unroll
  for (unsigned k = 0; k < kCount; ++k) x[k] = static_cast<float>(values[k] * inverse) / size[k];
  const float top = delta::peak_of<float>(largest_key(x));
  const float to_grid = few_bits::kGrid / top;
  const float to_code = reach / top;
  float energy = 0;
  float dot = 0;
#pragma unroll
  for (unsigned k = 0; k < kCount; ++k) {
    const float grid = rintf(x[k] * to_grid);
    const float code = rintf(lifts ? few_bits_kernels::lifted(x[k], to_code) : x[k] * to_code);
    levels[k] = static_cast<int>(code) + Codes::kZero;
    energy += grid * grid;
    dot += grid * code;
  }
  energy = warp_sum(energy);
  return delta::widen<T>(delta::narrow<T>(energy / warp_sum(dot) / to_grid * peak));
}

// Replace the levels and the scale by such that do not rule out floors.
template <class T>
__device__ __forceinline__ void mark_floors(const T* values, T peak, const float* size,
                                            Head<T>& head, unsigned* levels) {
  constexpr unsigned kZero = Codes::kZero;
  if (head.scale == 0) {
    head.scale = Format<T>::kSmallestPeak;
  } else if (head.restarts) {
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) levels[k] = levels[k] < kZero ? kZero : levels[k];
  } else {
    head.scale = quantize(values, peak, false, delta::kReachWithFloors, size, levels);
  }
}

// A lane's entries of a block.
template <class T>
struct Block {
  T given[kCount];
  T copy[kCount];
  Half<T> error[kCount];

  // Let the error take the place of an entry that the last step has rounded to zero.
  __device__ __forceinline__ void restore_rounded_zeros() {
    std::int32_t entries = 0;
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) entries += given[k] != 0;
    const bool rests = warp_sum(entries) == 0;
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) {
      const bool was_rounded = !rests && given[k] == 0 && copy[k] == 0;
      given[k] = was_rounded ? delta::widen<T>(error[k]) : given[k];
      error[k] = was_rounded ? 0 : error[k];
    }
  }

  // Replace the errors, write the levels that are not those of the code 0, and return the head.
  __device__ __forceinline__ Half<T> encode(const float* size, unsigned* levels, bool keeps_all) {
    if (keeps_all) restore_rounded_zeros();
    T added[kCount];
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) added[k] = delta::widen<T>(error[k]);
    const std::int32_t given_key = largest_key(given);
    const bool keeps_error = !delta::is_stale<T>(largest_key(added), given_key) || keeps_all;
    const bool is_spike = delta::is_spike<T>(largest_key(copy), given_key) && !keeps_all;
    T whole[kCount];
    T sent[kCount];
    std::int32_t negatives = 0;
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) {
      const delta::Entry<T> entry(given[k], only_if(keeps_error, added[k]), copy[k]);
      whole[k] = entry.whole;
      sent[k] = entry.change;
      negatives += given[k] < 0;
    }
    const delta::Peaks<T> peaks = {delta::peak_of<T>(largest_key(whole)),
                                   delta::peak_of<T>(largest_key(sent))};
    if (peaks.overflows()) return Format<T>::kNan;
    Head<T> head;
    head.restarts = restarts(whole, sent, peaks);
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) sent[k] = head.restarts ? whole[k] : sent[k];
    const T peak = head.restarts ? peaks.whole : peaks.change;
    const bool is_signed = warp_sum(negatives) > 0;
    head.scale = quantize(sent, peak, head.restarts && is_signed, Codes::kReach, size, levels);
    const bool has_floors = !is_signed && is_any_off(size, head, levels);
    if (has_floors) mark_floors(sent, peak, size, head, levels);
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) {
      const bool takes_floor = has_floors && !head.restarts && is_off(k, size, head, levels);
      if (takes_floor) levels[k] = delta::floor_level(given[k], copy[k], size[k] * head.scale);
      const T moved = head.moved(copy[k], levels[k], size[k]);
      if (takes_floor) whole[k] = moved;  // its error could be as large as itself
      const bool stays = given[k] != 0;
      if (!head.rests()) error[k] = delta::narrow(only_if(stays && !is_spike, whole[k] - moved));
      levels[k] = stays ? levels[k] : delta::kSpareLevel;
    }
    return head.bits();
  }

  __device__ __forceinline__ bool is_off(unsigned k, const float* size, Head<T> head,
                                         const unsigned* levels) const {
    return delta::is_off(given[k], head.moved(copy[k], levels[k], size[k]), size[k] * head.scale);
  }

  // For the whole warp.
  __device__ __forceinline__ bool is_any_off(const float* size, Head<T> head,
                                             const unsigned* levels) const {
    std::int32_t count = 0;
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) count += is_off(k, size, head, levels);
    return warp_sum(count) > 0;
  }
};

template <class T>
__device__ __forceinline__ void encode_row(const T* given, const RelativeSizes& sizes,
                                           delta::Encoder<T> to, std::size_t row) {
  std::uint8_t* record = to.out + row * Format<T>::kBytes;
  unsigned levels[kEach];
#pragma unroll
  for (unsigned first = 0; first < kEach; first += kCount) {
    Block<T> block;
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) {
      block.given[k] = given[first + k];
      block.copy[k] = to.copy[entry_of(row, first + k)];
      block.error[k] = to.error[entry_of(row, first + k)];
      levels[first + k] = Codes::kZero;
    }
    const Half<T> head = block.encode(sizes.of + first, levels + first, to.keeps_errors);
    if (lane_number() == 0) Aligned::set(record, first / kCount, head);
#pragma unroll
    for (unsigned k = 0; k < kCount; ++k) to.new_error[entry_of(row, first + k)] = block.error[k];
  }
  Levels::write(levels, 0, record + Format<T>::kCodesAt);
}

// Whether the block that begins with a lane's k-th entry has floors; for the whole warp.
template <class T>
__device__ __forceinline__ bool block_has_floors(const std::uint8_t* record, unsigned k) {
  const Head<T> head = Head<T>::of(Aligned::get<Half<T>>(record, k / kCount));
  std::int32_t against = 0;
#pragma unroll
  for (unsigned i = 0; i < kCount; ++i) {
    against += head.rules_out_floors(Levels::read(record + Format<T>::kCodesAt, k + i));
  }
  return warp_sum(against) == 0;
}

// What a record makes of a lane's k-th entry of a reference vector; `otherwise` if its block is not
// finite.
template <class T>
__device__ __forceinline__ T changed(const std::uint8_t* record, unsigned k, T copy, float size,
                                     bool has_floors, T otherwise) {
  const Head<T> head = Head<T>::of(Aligned::get<Half<T>>(record, k / kCount));
  const T moved = head.moved(copy, Levels::read(record + Format<T>::kCodesAt, k), size, has_floors);
  return head.is_finite() ? moved : otherwise;
}

template <class T>
__device__ __forceinline__ void mean_of_references(delta::Senders<T> senders, std::size_t row,
                                                   const RelativeSizes& sizes, T* mean) {
  const T nan = delta::quiet_nan<T>();
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) mean[k] = -0.0;  // adding to it changes no bit
#pragma unroll 1
  for (std::size_t sender = 0; sender < senders.count; ++sender) {
    const std::uint8_t* record = senders.record(sender, row);
    const T* copy = senders.copy(sender);
    bool has_floors = false;
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      if (k % kCount == 0) has_floors = block_has_floors<T>(record, k);
      mean[k] += changed(record, k, copy[entry_of(row, k)], sizes.of[k], has_floors, nan);
    }
  }
  const T share = 1 / static_cast<T>(senders.count);
#pragma unroll
  for (unsigned k = 0; k < kEach; ++k) mean[k] = mean[k] == mean[k] ? mean[k] * share : nan;
}

template <class T>
__device__ __forceinline__ void prefetch_references(delta::Senders<T> senders, std::size_t row) {
#pragma unroll 1
  for (std::size_t sender = 0; sender < senders.count; ++sender) {
    prefetch(senders.record(sender, row), Format<T>::kBytes);
    prefetch_row(senders.copy(sender), row);
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads, 2)
    encode_delta_kernel(const T* source, std::size_t n, delta::Encoder<T> encoder) {
  for (std::size_t row = first_row(); row * kRow < n; row += row_step()) {
    T given[kEach] = {};
    for_entries(size_of_row(row, n), [&](unsigned k) { given[k] = source[entry_of(row, k)]; });
    prefetch_row(encoder.copy, row);
    prefetch_row(encoder.error, row);
    encode_row(given, RelativeSizes(Sizes(encoder.square, row)), encoder, row);
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads, 2)
    combine_delta_kernel(delta::Senders<T> senders, delta::Encoder<T> encoder) {
  for (std::size_t row = first_row(); row < senders.rows; row += row_step()) {
    prefetch_references(senders, row);
    const RelativeSizes sizes(Sizes(encoder.square, row));
    T mean[kEach];
    mean_of_references(senders, row, sizes, mean);
    encode_row(mean, sizes, encoder, row);
  }
}

template <class T>
__global__ void __launch_bounds__(kThreads, 2)
    decode_delta_kernel(delta::Senders<T> senders, delta::Squares squares, T* target, std::size_t n,
                        unsigned* nonfinite) {
  bool found = false;
  for (std::size_t row = first_row(); row < senders.rows; row += row_step()) {
    prefetch_references(senders, row);
    const Sizes sizes(squares.before, row);
    T mean[kEach];
    float scaled[kEach];
    mean_of_references(senders, row, RelativeSizes(sizes), mean);
    for_entries(size_of_row(row, n), [&](unsigned k) { target[entry_of(row, k)] = mean[k]; });
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      found |= is_nonfinite(mean[k]);
      scaled[k] = static_cast<float>(mean[k]) / sizes.of[k];
    }
    few_bits_kernels::move_squares(scaled, sizes, squares.update, row, squares.after);
  }
  raise_if(found, nonfinite);
}

template <class T>
__global__ void __launch_bounds__(kThreads, 2)
    apply_delta_kernel(const std::uint8_t* message, const std::uint16_t* square, std::size_t rows,
                       T* copy) {
  for (std::size_t row = first_row(); row < rows; row += row_step()) {
    prefetch(message + row * Format<T>::kBytes, Format<T>::kBytes);
    prefetch_row(copy, row);
    const RelativeSizes sizes(Sizes(square, row));
    bool has_floors = false;
#pragma unroll
    for (unsigned k = 0; k < kEach; ++k) {
      const std::uint8_t* record = message + row * Format<T>::kBytes;
      if (Head<T>::of(Aligned::get<Half<T>>(record, k / kCount)).rests()) continue;
      if (k % kCount == 0) has_floors = block_has_floors<T>(record, k);
      T& entry = copy[entry_of(row, k)];
      entry = changed(record, k, entry, sizes.of[k], has_floors, entry);
    }
  }
}

inline unsigned grid_of_rows(std::size_t rows) { return grid_for(ceil_div(rows, kWarps)); }

}  // namespace delta_kernels

template <class T>
void delta_encode(const T* source, std::size_t n, delta::Encoder<T> encoder, cudaStream_t stream) {
  using namespace delta_kernels;
  const unsigned grid = grid_of_rows(ceil_div(n, delta::kRow));
  launch(encode_delta_kernel<T>, grid, stream, source, n, encoder);
}

template <class T>
void delta_combine(delta::Senders<T> senders, delta::Encoder<T> encoder, cudaStream_t stream) {
  using namespace delta_kernels;
  launch(combine_delta_kernel<T>, grid_of_rows(senders.rows), stream, senders, encoder);
}

template <class T>
void delta_decode(delta::Senders<T> senders, delta::Squares squares, T* target, std::size_t n,
                  unsigned* nonfinite, cudaStream_t stream) {
  using namespace delta_kernels;
  launch(decode_delta_kernel<T>, grid_of_rows(senders.rows), stream, senders, squares, target, n,
         nonfinite);
}

template <class T>
void delta_apply(const std::uint8_t* message, const std::uint16_t* square, std::size_t rows,
                 T* copy, cudaStream_t stream) {
  using namespace delta_kernels;
  launch(apply_delta_kernel<T>, grid_of_rows(rows), stream, message, square, rows, copy);
}

#define PAROPT_CUDA_DELTA(T)                                                                \
  template void delta_encode(const T*, std::size_t, delta::Encoder<T>, cudaStream_t);       \
  template void delta_combine(delta::Senders<T>, delta::Encoder<T>, cudaStream_t);          \
  template void delta_decode(delta::Senders<T>, delta::Squares, T*, std::size_t, unsigned*, \
                             cudaStream_t);                                                 \
  template void delta_apply(const std::uint8_t*, const std::uint16_t*, std::size_t, T*,     \
                            cudaStream_t);
PAROPT_CUDA_DELTA(float)
PAROPT_CUDA_DELTA(double)

}  // namespace paropt::cuda
