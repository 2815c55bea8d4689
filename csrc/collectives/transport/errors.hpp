// The exceptions of collectives. Any but an InStep leaves the ranks at different points of a
// protocol, where a later call would take the data of this one; the lane then refuses all calls.
#pragma once

#include <stdexcept>
#include <string>

namespace paropt {

// Thrown when this rank has done its whole part of a call, or by all ranks at the same point.
struct InStep : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// Thrown by all ranks of a node. Python sees paropt_hpc.errors.CollectiveMismatch.
struct Mismatch : InStep {
  using InStep::InStep;
};

// Python sees paropt_hpc.errors.CollectiveTimeout.
struct TimedOut : std::runtime_error {
  explicit TimedOut(const std::string& text = "a wait has timed out") : std::runtime_error(text) {}
};

}  // namespace paropt
