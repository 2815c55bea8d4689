// A view of a vector that lies in one array or in several, such as the gradients of a model.
#pragma once

#include <algorithm>
#include <cstddef>
#include <vector>

namespace paropt {

// The array that holds the entries [first, end) of the vector.
struct Segment {
  void* data;
  std::size_t first, end;
};

// Consecutive from entry 0 on.
using Segments = std::vector<Segment>;

template <class T>
class Segmented {
 public:
  Segmented(T* contiguous) : contiguous_(contiguous) {}
  // They must outlive the view.
  explicit Segmented(const Segments& segments) : segments_(&segments) {}

  // The view without its first `count` entries.
  Segmented from(std::size_t count) const {
    Segmented rest = *this;
    rest.offset_ += count;
    return rest;
  }

  T* address(std::size_t index) const {
    index += offset_;
    if (segments_ == nullptr) return contiguous_ + index;
    const Segment& segment = segment_of(index);
    return static_cast<T*>(segment.data) + (index - segment.first);
  }

  // Call visit(entries, index of the first, count) for each contiguous part of [first, end).
  template <class Visit>
  void for_each(std::size_t first, std::size_t end, const Visit& visit) const {
    while (first < end) {
      const std::size_t stop =
          segments_ == nullptr ? end : std::min(end, segment_of(first + offset_).end - offset_);
      visit(address(first), first, stop - first);
      first = stop;
    }
  }

 private:
  const Segment& segment_of(std::size_t index) const {
    return *std::partition_point(segments_->begin(), segments_->end(),
                                 [=](const Segment& one) { return one.end <= index; });
  }

  T* contiguous_ = nullptr;
  const Segments* segments_ = nullptr;
  std::size_t offset_ = 0;
};

}  // namespace paropt
