// Ranges of a vector as a vector of their own, without a copy.
#pragma once

#include <cstring>
#include <forward_list>

#include "base/pieces.hpp"
#include "collectives/algorithms/team.hpp"

namespace paropt::tolerance {

class Selection : public Pieces {
 public:
  // Each range is padded to a multiple of `unit` bytes. The padding reads as zeros, and ignores
  // what is written to it. `whole` must outlive this.
  Selection(const Pieces& whole, const Ranges& ranges, std::size_t unit = 1) {
    static const Padding padding;
    for (const Range& range : ranges) {
      whole.for_each(range.begin, range.bytes, [&](char* data, std::size_t at, std::size_t bytes) {
        if (data) return append(data, bytes);
        append(windows_.emplace_front(whole, range.begin + at), bytes);
      });
      append(padding, (unit - range.bytes % unit) % unit);
    }
  }
  Selection(const Selection&) = delete;

 private:
  struct Padding final : Converter {
    void read(std::size_t, std::size_t bytes, char* to) const override {
      std::memset(to, 0, bytes);
    }
    void write(std::size_t, std::size_t, const char*) const override {}
  };

  // A part of an array that is not plain.
  struct Window final : Converter {
    Window(const Pieces& whole, std::size_t begin) : whole(whole), begin(begin) {}
    void read(std::size_t at, std::size_t bytes, char* to) const override {
      whole.read(begin + at, bytes, to);
    }
    void write(std::size_t at, std::size_t bytes, const char* from) const override {
      whole.write(begin + at, bytes, from);
    }

    const Pieces& whole;
    std::size_t begin;
  };

  std::forward_list<Window> windows_;
};

}  // namespace paropt::tolerance
