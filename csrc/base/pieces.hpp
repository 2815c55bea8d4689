// Arrays that stand for their concatenation, such as the gradients of a model.
//
// A *plain* array holds its part of the vector as it is, and is used where it is. Any other has a
// Converter, and is read and written through tiles that stay in the cache. Positions and lengths
// are in bytes of the vector; Segmented counts entries.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <optional>
#include <type_traits>
#include <utility>
#include <vector>

#include "scratch.hpp"

namespace paropt {

// Only the kernels implement it, so the collectives need not compile the conversions.
struct Converter {
  virtual void read(std::size_t at, std::size_t bytes, char* to) const = 0;
  virtual void write(std::size_t at, std::size_t bytes, const char* from) const = 0;

 protected:
  ~Converter() = default;
};

class Pieces {
 public:
  using Copy = void (*)(void* out, const void* in, std::size_t bytes);
  static constexpr std::size_t kTile = 128 * 1024;

  Pieces() = default;
  // One plain array, which allocates nothing.
  Pieces(const void* data, std::size_t bytes)
      : last_{static_cast<char*>(const_cast<void*>(data)), nullptr, 0, bytes} {}

  void append(const void* data, std::size_t bytes) {
    add(static_cast<char*>(const_cast<void*>(data)), nullptr, bytes);
  }
  // The converter must outlive this.
  void append(const Converter& array, std::size_t bytes) { add(nullptr, &array, bytes); }

  std::size_t bytes() const { return last_.end; }
  bool is_plain() const { return is_plain_; }
  bool is_contiguous() const { return is_plain_ && earlier_.empty(); }

  // The address of a position, which is null unless its array is plain, and the bytes from there to
  // the end of that array.
  std::pair<char*, std::size_t> find(std::size_t at) const {
    const Piece& piece = piece_at(at);
    return {piece.converter ? nullptr : piece.data + (at - piece.begin), piece.end - at};
  }

  // The address of a range, or null unless it lies in one plain array.
  char* contiguous(std::size_t at, std::size_t bytes) const {
    const auto [data, left] = find(at);
    return left < bytes ? nullptr : data;
  }

  // Call visit(address as by find, offset in the range, bytes) for each array in a range.
  template <class Visit>
  void for_each(std::size_t at, std::size_t bytes, const Visit& visit) const {
    for (std::size_t done = 0; done < bytes;) {
      const auto [data, left] = find(at + done);
      visit(data, done, std::min(left, bytes - done));
      done += left;
    }
  }

  void read(std::size_t at, std::size_t bytes, void* to, Copy copy = copy_bytes) const {
    for_each(at, bytes, [&](const char* data, std::size_t offset, std::size_t count) {
      char* const part = static_cast<char*>(to) + offset;
      if (data) return data == part ? void() : copy(part, data, count);
      const Piece& piece = piece_at(at + offset);
      piece.converter->read(at + offset - piece.begin, count, part);
    });
  }

  void write(std::size_t at, std::size_t bytes, const void* from, Copy copy = copy_bytes) const {
    for_each(at, bytes, [&](char* data, std::size_t offset, std::size_t count) {
      const char* const part = static_cast<const char*>(from) + offset;
      if (data) return data == part ? void() : copy(data, part, count);
      const Piece& piece = piece_at(at + offset);
      piece.converter->write(at + offset - piece.begin, count, part);
    });
  }

  // As for_each, but every part has an address: that of a tile, for converted and for short arrays.
  // visit() reads a part of const char, and overwrites one of char. All parts but the last have a
  // multiple of `unit` bytes, which divides kTile.
  template <class Byte, class Visit>
  void for_tiles(std::size_t at, std::size_t bytes, std::size_t unit, const Visit& visit) const {
    std::optional<Scratch<char>> tile;
    for (std::size_t done = 0; done < bytes;) {
      const auto [data, count] = next_part(at + done, bytes - done, unit);
      if (!data && !tile) tile.emplace(kTile);
      if (!data && std::is_const_v<Byte>) read(at + done, count, tile->data());
      visit(static_cast<Byte*>(data ? data : tile->data()), done, count);
      if (!data && !std::is_const_v<Byte>) write(at + done, count, tile->data());
      done += count;
    }
  }

 private:
  struct Piece {
    char* data;
    const Converter* converter;
    std::size_t begin, end;
  };

  static void copy_bytes(void* out, const void* in, std::size_t bytes) {
    std::memcpy(out, in, bytes);
  }

  void add(char* data, const Converter* converter, std::size_t bytes) {
    if (bytes == 0) return;
    is_plain_ &= !converter;
    if (last_.data && last_.data + (last_.end - last_.begin) == data) {
      last_.end += bytes;
      return;
    }
    if (last_.end > 0) earlier_.push_back(last_);
    last_ = {data, converter, last_.end, last_.end + bytes};
  }

  const Piece& piece_at(std::size_t at) const {
    if (at >= last_.begin) return last_;
    return *std::partition_point(earlier_.begin(), earlier_.end(),
                                 [at](const Piece& one) { return one.end <= at; });
  }

  // The address is null for a tile.
  std::pair<char*, std::size_t> next_part(std::size_t at, std::size_t most,
                                          std::size_t unit) const {
    const std::size_t worth_a_call = std::max<std::size_t>(2048, unit);
    auto [data, count] = find(at);
    if (data && count >= most) return {data, most};
    if (data && count >= worth_a_call) return {data, count - count % unit};
    for (most = std::min(most, kTile); count < most;) {
      const auto [next, bytes] = find(at + count);
      if (next && bytes >= worth_a_call) break;
      count += bytes;
    }
    return {nullptr, std::min(most, (count + unit - 1) / unit * unit)};
  }

  std::vector<Piece> earlier_;
  Piece last_{};
  bool is_plain_ = true;
};

// A view of a vector of T in one array, or in Pieces.
template <class T>
class Segmented {
 public:
  Segmented(T* contiguous) : contiguous_(contiguous) {}
  // They must outlive the view.
  explicit Segmented(const Pieces& pieces) : pieces_(&pieces) {}

  // The view without its first `count` entries.
  Segmented from(std::size_t count) const {
    Segmented rest = *this;
    rest.offset_ += count;
    return rest;
  }

  // Null unless the entry is in a plain array.
  T* address(std::size_t index) const {
    index += offset_;
    return pieces_ ? reinterpret_cast<T*>(pieces_->find(index * sizeof(T)).first)
                   : contiguous_ + index;
  }

  // Call visit(entries, index of the first, count) for parts of [first, end), as Pieces::for_tiles.
  template <class Visit>
  void for_each(std::size_t first, std::size_t end, const Visit& visit,
                std::size_t unit = 1) const {
    if (!pieces_) return first < end ? visit(address(first), first, end - first) : void();
    using Byte = std::conditional_t<std::is_const_v<T>, const char, char>;
    const auto typed = [&](Byte* data, std::size_t at, std::size_t bytes) {
      visit(reinterpret_cast<T*>(data), first + at / sizeof(T), bytes / sizeof(T));
    };
    pieces_->for_tiles<Byte>((offset_ + first) * sizeof(T), (end - first) * sizeof(T),
                             unit * sizeof(T), typed);
  }

 private:
  T* contiguous_ = nullptr;
  const Pieces* pieces_ = nullptr;
  std::size_t offset_ = 0;
};

// What an ArrayList of the module _native shows to _mpi, in a capsule.
struct FloatPieces {
  Pieces pieces;
  std::size_t item;  // 4 or 8
  bool is_writable;
};

constexpr char kFloatPiecesName[] = "paropt_hpc._native.float_pieces";

}  // namespace paropt
