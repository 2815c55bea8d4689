// An array of floats with any strides, as a part of a vector of float or double in C order.
//
// The reference is NumPy's assignment: a conversion rounds once, and overflows to infinity.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/pieces.hpp"

namespace paropt {

enum class FloatKind { float64, float32, float16, bfloat16 };

constexpr std::size_t item_bytes(FloatKind kind) {
  return kind == FloatKind::float64 ? 8 : kind == FloatKind::float32 ? 4 : 2;
}

class Strided final : public Converter {
 public:
  // Without axes it has one entry. `item` is that of the vector, 4 or 8.
  Strided(const void* data, FloatKind kind, std::size_t item)
      : data_(static_cast<char*>(const_cast<void*>(data))), kind_(kind), item_(item) {}

  // From the first axis to the last, with a stride in bytes. False if there are too many.
  bool try_add_axis(std::size_t length, std::ptrdiff_t stride);

  // What is read is multiplied by it, in the type of the vector. With 0, even a NaN is read as 0.
  double factor = 1;

  char* data() const { return data_; }
  std::size_t bytes() const { return entries_ * item_; }  // in the vector
  bool is_aligned() const;
  bool is_c_ordered() const { return axes_ == 0 || (axes_ == 1 && dense_axis_ == 0); }
  bool is_plain() const { return is_c_ordered() && item_bytes(kind_) == item_ && factor == 1; }
  // False if a tile would use only a part of each cache line, as of a wide transposed matrix.
  bool suits_tiles() const;
  bool may_overlap_itself() const;
  bool has_memory_of(const Strided& other) const;  // entry by entry
  std::pair<std::uintptr_t, std::uintptr_t> span() const;

  void read(std::size_t at, std::size_t bytes, char* to) const override;
  void write(std::size_t at, std::size_t bytes, const char* from) const override;

 private:
  struct Axis {
    std::size_t length;
    std::ptrdiff_t stride;
    std::size_t inner;  // the entries of all later axes
  };
  static constexpr int kMaxAxes = 8;
  class Move;

  char* data_;
  FloatKind kind_;
  std::size_t item_, entries_ = 1;
  int axes_ = 0;         // without those of length 1, and merged where the strides allow it
  int dense_axis_ = -1;  // along which entries are neighbors in memory
  Axis axis_[kMaxAxes];
};

// Copy a vector by all threads, or `in_order` by one. The two overlap only entry by entry.
void copy_pieces(const Pieces& from, const Pieces& to, bool in_order);

}  // namespace paropt
