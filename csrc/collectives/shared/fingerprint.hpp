// The arguments of a collective in shared memory, in a form that ranks can compare.
#pragma once

#include <cstdint>
#include <iterator>
#include <string>

#include "collectives/algorithms/fold.hpp"

namespace paropt {

// The kind of a call. The first two have one value for each Op; see with_op().
enum class Collective {
  reduce = 0,
  reduce_scatter = std::size(kOps),
  gather = 2 * std::size(kOps),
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
constexpr int kDtypeShift = 6, kSizeShift = 10;
static_assert(std::size(kDtypes) <= 1 << (kSizeShift - kDtypeShift));
inline std::uint64_t fingerprint(Collective collective, Dtype dtype, std::size_t n) {
  return static_cast<std::uint64_t>(n) << kSizeShift |
         static_cast<std::uint64_t>(dtype) << kDtypeShift | static_cast<std::uint64_t>(collective);
}

// The same with a root, in bits that no size needs.
constexpr int kRootShift = 52;
inline std::uint64_t rooted(std::uint64_t asked, int root) {
  return asked | static_cast<std::uint64_t>(root) << kRootShift;
}

// For an error message.
inline std::string described(std::uint64_t asked) {
  const auto collective = static_cast<Collective>(asked % (1 << kDtypeShift));
  const std::string n = std::to_string(asked % rooted(0, 1) >> kSizeShift);
  const std::string root = "local rank " + std::to_string(asked >> kRootShift);
  if (collective == Collective::share) return "messages to be shared";
  if (collective == Collective::gather) return n + " bytes to be gathered";
  if (collective == Collective::barrier) return "nothing to a barrier";
  if (collective == Collective::broadcast) return n + " bytes to be broadcast by " + root;
  if (collective == Collective::to_root) return n + " bytes to be gathered by " + root;
  if (collective == Collective::from_root) return n + " bytes to be scattered by " + root;
  if (collective == Collective::alltoall) return "parts for an all-to-all";
  if (collective == Collective::frames) return "a message for a sparse all-reduce";
  const std::size_t op = static_cast<std::size_t>(collective) % std::size(kOps);
  const std::size_t dtype = (asked % (1 << kSizeShift) >> kDtypeShift) % std::size(kDtypes);
  const bool scatters = collective == with_op(Collective::reduce_scatter, static_cast<Op>(op));
  const std::string kind = scatters ? "reduce-scatter, " : "";
  return kind + kOps[op] + " of " + n + " " + kDtypes[dtype].name;
}

}  // namespace paropt
