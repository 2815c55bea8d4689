// The ordinary step of the watch for jumps of averaged parameters.
//
// paropt_hpc/kernels/reference/reload_detection.py is the reference, and describes the records. All
// sums have one order and use no vector instructions of their own, so ranks on unlike processors
// agree.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/pieces.hpp"

namespace paropt::reload_detection {

constexpr std::size_t kGroup = 8;
constexpr std::size_t kCounters = 6;

constexpr std::size_t record_length(std::size_t groups) {
  return kCounters + groups * (1 + 2 * kGroup);
}

struct Step {
  const FloatPieces& vector;
  const std::int64_t* places;  // kGroup for each group, all inside the vector
  std::size_t groups;
  const double* old;  // the record of the step before
  double* next;
};

// Returns whether the source, which has been multiplied by the weight, may have jumped.
bool read_source(const Step& step, double weight, bool is_alone);

// Returns whether the mean has jumped. `kinds` has the FloatKind of each group's array.
bool read_mean(const Step& step, const std::uint8_t* kinds);

}  // namespace paropt::reload_detection
