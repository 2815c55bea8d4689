// The contract is in strided.hpp.
#include "strided.hpp"

#include <cmath>
#include <cstdlib>

#include "base/half.hpp"
#include "base/ranges.hpp"

namespace paropt {
namespace {

constexpr std::size_t kGroup = 32, kSquare = 8, kMaxRows = 256;
// Tiles pass over an array once for each row along its dense axis. From so many long rows on, a
// copy of the whole array moves fewer bytes.
constexpr std::size_t kMinRowsToCopy = 4;
constexpr std::size_t kChunk = 32;  // bytes
constexpr std::size_t kMaxShortRun = 512;

struct Loops {
  void (*run)(char* array, std::ptrdiff_t stride, std::size_t n, char* vector, double factor);
  void (*transpose)(char* columns, std::ptrdiff_t stride, std::ptrdiff_t count, std::size_t rows,
                    char* vector, std::ptrdiff_t width);
};

PAROPT_ALWAYS_INLINE void fetch(const char* near, std::ptrdiff_t bytes) {
  __builtin_prefetch(reinterpret_cast<void*>(reinterpret_cast<std::uintptr_t>(near) + bytes));
}

template <class T, class S>
PAROPT_ALWAYS_INLINE T value_at(const S* entry) {
  if constexpr (sizeof(S) == 2) {
    return to_float(S{entry->bits});
  } else {
    return static_cast<T>(*entry);
  }
}

// Rounding to odd lets a second rounding give the result of a single one.
inline float rounded_to_odd(double x) {
  const float near = static_cast<float>(x);
  if (near == x || !std::isfinite(near)) return near;
  return float_of((bits_of(near) - (std::abs(near) > std::abs(x))) | 1);
}

template <class S, class T>
PAROPT_ALWAYS_INLINE void assign(S* entry, T x) {
  if constexpr (sizeof(S) == 2 && sizeof(T) == 8) {
    entry->bits = rounded<S>(rounded_to_odd(x)).bits;
  } else if constexpr (sizeof(S) == 2) {
    entry->bits = rounded<S>(static_cast<float>(x)).bits;
  } else {
    *entry = static_cast<S>(x);
  }
}

}  // namespace
}  // namespace paropt

#define PAROPT_LOOPS "kernels/layout/strided_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {

// Memory limits these loops, so AVX-512 is not worth its time to compile.
template <class S>
static Loops loops_of(std::size_t item, bool reads, bool scales) {
  if (item == 8) return baseline::loops_for<S, double>(reads, scales);
#if PAROPT_X86
  if (isa() != Isa::baseline) return avx2::loops_for<S, float>(reads, scales);
#endif
  return baseline::loops_for<S, float>(reads, scales);
}

// One call of read() or write().
class Strided::Move {
 public:
  Move(const Strided& array, bool reads) : array_(array), reads_(reads) {
    constexpr decltype(&loops_of<float>) kByKind[] = {loops_of<double>, loops_of<float>,
                                                      loops_of<Float16>, loops_of<BFloat16>};
    loops_ = kByKind[static_cast<int>(array.kind_)](item_, reads, scales_);
  }

  // The entries [first, first + n) of the subarray at `data` that has this axis and the later ones.
  void range(int axis, char* data, std::size_t first, std::size_t n, char* vector) const {
    if (array_.axes_ == 0) return loops_.run(data, 0, n, vector, array_.factor);
    const auto [length, stride, inner] = array_.axis_[axis];
    if (first > 0) data += static_cast<std::ptrdiff_t>(first / inner) * stride, first %= inner;
    if (inner == 1) return loops_.run(data, stride, n, vector, array_.factor);
    for (std::ptrdiff_t index = 0; n > 0; first = 0) {
      std::size_t rows = 1, count = std::min(n, inner - first);
      if (axis == array_.dense_axis_ && first == 0 && n >= kSquare * inner) {
        rows = n == length * inner ? length : n / inner;
        if (rows > kMaxRows) rows = std::min(kMaxRows, rows - kSquare);
        transposed(data + index * stride, rows, vector), count = rows * inner;
      } else if (axis == array_.dense_axis_ && first == 0 && n >= 2 * inner && inner > kMaxRows) {
        rows = n / inner;
        interleaved(data + index * stride, rows, vector);
        count = rows * inner;
      } else if (first == 0 && n >= inner && are_short_runs(axis)) {
        rows = n / inner;
        count = rows * inner;
        copy_runs(data + index * stride, stride, rows, inner * item_, vector);
      } else {
        range(axis + 1, data + index * stride, first, count, vector);
      }
      index += rows, vector += count * item_, n -= count;
    }
  }

 private:
  // Whether the rows along this axis are plain, and so short that a call for each would take longer
  // than the copy: those of a small domain with ghost cells, for one.
  bool are_short_runs(int axis) const {
    const std::size_t bytes = array_.axis_[axis].inner * item_;
    const bool are_plain = !converts_ && axis + 2 == array_.axes_ && array_.dense_axis_ == axis + 1;
    return are_plain && bytes >= kChunk && bytes <= kMaxShortRun;
  }

  // The last chunk of a run overlaps the one before.
  void copy_runs(char* data, std::ptrdiff_t stride, std::size_t rows, std::size_t bytes,
                 char* vector) const {
    for (std::size_t row = 0; row < rows; ++row) {
      char* const run = data + static_cast<std::ptrdiff_t>(row) * stride;
      char* const to = reads_ ? vector + row * bytes : run;
      const char* const from = reads_ ? run : vector + row * bytes;
      for (std::size_t at = 0; at < bytes; at += kChunk) {
        const std::size_t within = std::min(at, bytes - kChunk);
        std::memcpy(to + within, from + within, kChunk);
      }
    }
  }

  // Too few rows along the dense axis for a square. They share each cache line, so they take turns.
  void interleaved(char* data, std::size_t rows, char* vector) const {
    const int dense = array_.dense_axis_;
    const std::size_t width = array_.axis_[dense].inner;
    for (std::size_t first = 0; first < width; first += kMaxRows) {
      for (std::size_t row = 0; row < rows; ++row) {
        range(dense + 1, data + row * item_bytes(array_.kind_), first,
              std::min(kMaxRows, width - first), vector + (row * width + first) * item_);
      }
    }
  }

  // Whole rows along the dense axis. A column has one index on each later axis.
  void transposed(char* data, std::size_t rows, char* vector) const {
    const int dense = array_.dense_axis_, last = array_.axes_ - 1;
    const std::size_t width = array_.axis_[dense].inner;
    if (last == dense + 1 && !converts_) {
      return loops_.transpose(data, array_.axis_[last].stride, width, rows, vector, width * item_);
    }
    // Columns of another type, or at unequal distances, pass through copies.
    alignas(64) char copies[2 * kSquare][kMaxRows * sizeof(double) + 64];
    std::size_t index[kMaxAxes] = {};
    std::ptrdiff_t offset = 0;
    for (std::size_t first = 0; first < width; first += std::size(copies)) {
      const std::size_t count = std::min(std::size(copies), width - first);
      const auto transpose = [&] {
        loops_.transpose(reinterpret_cast<char*>(copies), sizeof copies[0], count, rows,
                         vector + first * item_, width * item_);
      };
      if (!reads_) transpose();
      for (std::size_t j = 0; j < count; ++j) {
        loops_.run(data + offset, item_bytes(array_.kind_), rows, copies[j], array_.factor);
        for (int axis = last; axis > dense; index[axis--] = 0) {
          const Axis& own = array_.axis_[axis];
          offset += own.stride;
          if (++index[axis] < own.length) break;
          offset -= static_cast<std::ptrdiff_t>(own.length) * own.stride;
        }
      }
      if (reads_) transpose();
    }
  }

  const Strided& array_;
  const bool reads_, scales_ = reads_ && array_.factor != 1;
  const std::size_t item_ = array_.item_;
  const bool converts_ = scales_ || item_bytes(array_.kind_) != item_;
  Loops loops_;
};

void Strided::read(std::size_t at, std::size_t bytes, char* to) const {
  if (factor == 0) return void(std::memset(to, 0, bytes));
  Move(*this, true).range(0, data_, at / item_, bytes / item_, to);
}

void Strided::write(std::size_t at, std::size_t bytes, const char* from) const {
  Move(*this, false).range(0, data_, at / item_, bytes / item_, const_cast<char*>(from));
}

bool Strided::try_add_axis(std::size_t length, std::ptrdiff_t stride) {
  if ((entries_ *= length) == 0) axes_ = 0, dense_axis_ = -1;
  if (entries_ == 0 || length == 1) return true;
  for (int axis = 0; axis < axes_; ++axis) axis_[axis].inner *= length;
  if (axes_ > 0 && axis_[axes_ - 1].stride == static_cast<std::ptrdiff_t>(length) * stride) {
    length *= axis_[--axes_].length;
  }
  if (axes_ == kMaxAxes) return false;
  if (stride == static_cast<std::ptrdiff_t>(item_bytes(kind_))) dense_axis_ = axes_;
  axis_[axes_++] = {length, stride, 1};
  return true;
}

bool Strided::is_aligned() const {
  auto bits = reinterpret_cast<std::uintptr_t>(data_);
  for (int axis = 0; axis < axes_; ++axis) bits |= axis_[axis].stride;
  return (bits & (item_bytes(kind_) - 1)) == 0 && (data_ != nullptr || entries_ == 0);
}

bool Strided::suits_tiles() const {
  if (dense_axis_ < 0 || axis_[dense_axis_].length < kMinRowsToCopy) return true;
  const Axis& dense = axis_[dense_axis_];
  return dense.inner * item_ <= (dense.length < kSquare ? Pieces::kTile : Pieces::kTile / 64);
}

// Each axis must step over all that the axes with shorter strides cover.
bool Strided::may_overlap_itself() const {
  for (int axis = 0; axis < axes_; ++axis) {
    const std::size_t step = std::abs(axis_[axis].stride);
    std::size_t covered = item_bytes(kind_);
    for (int other = 0; other < axes_; ++other) {
      const std::size_t shorter = std::abs(axis_[other].stride);
      if (other != axis && shorter <= step) covered += shorter * (axis_[other].length - 1);
    }
    if (step < covered) return true;
  }
  return false;
}

bool Strided::has_memory_of(const Strided& other) const {
  const auto same = [](Axis a, Axis b) { return a.length == b.length && a.stride == b.stride; };
  return data_ == other.data_ && kind_ == other.kind_ &&
         std::equal(axis_, axis_ + axes_, other.axis_, other.axis_ + other.axes_, same);
}

std::pair<std::uintptr_t, std::uintptr_t> Strided::span() const {
  auto low = reinterpret_cast<std::uintptr_t>(data_), high = low + item_bytes(kind_);
  for (int axis = 0; axis < axes_; ++axis) {
    (axis_[axis].stride < 0 ? low : high) += axis_[axis].stride * (axis_[axis].length - 1);
  }
  return {low, high};
}

void copy_pieces(const Pieces& from, const Pieces& to, bool in_order) {
  const std::size_t threads = in_order ? 1 : threads_for(to.bytes() / 2);
  parallel_shares(to.bytes(), 64, threads, [&](std::size_t first, std::size_t end) {
    to.for_each(first, end - first, [&](char* data, std::size_t at, std::size_t bytes) {
      if (data) return from.read(first + at, bytes, data);
      from.for_tiles<const char>(first + at, bytes, 1, [&](auto* part, auto offset, auto count) {
        to.write(first + at + offset, count, part);
      });
    });
  });
}

}  // namespace paropt
