// Arrays that stand for their concatenation. All positions and lengths are in bytes.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstring>
#include <utility>
#include <vector>

namespace paropt {

class Pieces {
 public:
  Pieces() = default;
  Pieces(void* data, std::size_t bytes) { append(data, bytes); }

  void append(void* data, std::size_t bytes) {
    if (bytes > 0) pieces_.push_back({static_cast<char*>(data), bytes_, bytes_ + bytes});
    bytes_ += bytes;
  }

  std::size_t bytes() const { return bytes_; }

  // The address of a position below bytes(), and the bytes from there to the end of its array.
  std::pair<char*, std::size_t> find(std::size_t at) const {
    const Piece& piece = *std::partition_point(pieces_.begin(), pieces_.end(),
                                               [at](const Piece& one) { return one.end <= at; });
    return {piece.data + (at - piece.begin), piece.end - at};
  }

  // The address of a range, or null if it is empty or spans arrays.
  char* contiguous(std::size_t at, std::size_t bytes) const {
    if (bytes == 0) return nullptr;
    const auto [data, left] = find(at);
    return left < bytes ? nullptr : data;
  }

  // Call visit(data, offset in the range, bytes) for each contiguous part of a range.
  template <class Visit>
  void for_each(std::size_t at, std::size_t bytes, const Visit& visit) const {
    for (std::size_t done = 0; done < bytes;) {
      const auto [data, left] = find(at + done);
      visit(data, done, std::min(left, bytes - done));
      done += left;
    }
  }

  void read(std::size_t at, std::size_t bytes, void* to) const {
    for_each(at, bytes, [to](const char* data, std::size_t offset, std::size_t count) {
      std::memcpy(static_cast<char*>(to) + offset, data, count);
    });
  }

  void write(std::size_t at, std::size_t bytes, const void* from) const {
    for_each(at, bytes, [from](char* data, std::size_t offset, std::size_t count) {
      std::memcpy(data, static_cast<const char*>(from) + offset, count);
    });
  }

 private:
  struct Piece {
    char* data;
    std::size_t begin, end;
  };
  std::vector<Piece> pieces_;
  std::size_t bytes_ = 0;
};

}  // namespace paropt
