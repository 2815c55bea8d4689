// The arguments of a collective in shared memory, in a form that ranks can compare.
#pragma once

#include <cstdint>
#include <string>

#include "collectives/algorithms/fold.hpp"

namespace paropt {

// The kind of a call. The first two have one value for each Op; see with_op().
enum class Collective {
  reduce = 0,
  reduce_scatter = 4,
  gather = 8,
  share,
  barrier,
  broadcast,
  to_root,
  from_root,
  alltoall,
  frames
};

inline Collective with_op(Collective collective, Op op) {
  return static_cast<Collective>(static_cast<int>(collective) + static_cast<int>(op));
}

// The arguments on which all ranks must agree, in one word.
inline std::uint64_t fingerprint(Collective collective, Dtype dtype, std::size_t n) {
  return static_cast<std::uint64_t>(n) << 8 | static_cast<std::uint64_t>(dtype) << 4 |
         static_cast<std::uint64_t>(collective);
}

// The same with a root, in bits that no size needs.
constexpr int kRootShift = 52;
inline std::uint64_t rooted(std::uint64_t asked, int root) {
  return asked | static_cast<std::uint64_t>(root) << kRootShift;
}

// For an error message.
inline std::string described(std::uint64_t asked) {
  constexpr const char* kOps[] = {"sum", "mean", "min", "max"};
  constexpr const char* kDtypes[] = {"float32", "float64", "float16", "bfloat16", "int32", "int64"};
  const auto collective = static_cast<Collective>(asked & 15);
  const std::string n = std::to_string(asked % rooted(0, 1) >> 8);
  const std::string root = "local rank " + std::to_string(asked >> kRootShift);
  if (collective == Collective::share) return "messages to be shared";
  if (collective == Collective::gather) return n + " bytes to be gathered";
  if (collective == Collective::barrier) return "nothing to a barrier";
  if (collective == Collective::broadcast) return n + " bytes to be broadcast by " + root;
  if (collective == Collective::to_root) return n + " bytes to be gathered by " + root;
  if (collective == Collective::from_root) return n + " bytes to be scattered by " + root;
  if (collective == Collective::alltoall) return "parts for an all-to-all";
  if (collective == Collective::frames) return "a message for a sparse all-reduce";
  const std::string kind = collective < Collective::reduce_scatter ? "" : "reduce-scatter, ";
  return kind + kOps[asked & 3] + " of " + n + " " + kDtypes[(asked >> 4 & 15) % 6];
}

}  // namespace paropt
