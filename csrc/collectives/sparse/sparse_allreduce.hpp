// The sum over all ranks of sparse vectors, which travel as the messages of
// kernels/sparse_allreduce/message.hpp.
//
// paropt_hpc/exchange/sparse_sum/schemes.py describes the schemes, names their papers, and is the
// reference. Nothing here calls MPI: the bytes move through SparseTransport.
#pragma once

#include <optional>
#include <stdexcept>
#include <vector>

#include "base/workspace.hpp"
#include "collectives/algorithms/team.hpp"
#include "collectives/transport/errors.hpp"
#include "frames.hpp"
#include "kernels/exported/sparse_kernels.hpp"
#include "sparse_ranges.hpp"

namespace paropt {

// Python sees paropt_hpc.errors.MessageError.
struct Damaged : InStep {
  using InStep::InStep;
};

// Python sees a ValueError.
struct ArgumentsDiffer : InStep {
  using InStep::InStep;
};

// The collectives that the schemes need. A result is valid until the next announce() or alltoall().
class SparseTransport {
 public:
  virtual ~SparseTransport() = default;
  virtual int rank() const = 0;
  virtual int size() const = 0;
  // Gather the heads and the sizes of all bodies. A short body travels too if `has_body` is set.
  virtual const Frames& announce(Frame own, std::size_t head_bytes) = 0;
  // Add the missing bodies to the result of announce(), if there are any.
  virtual void gather_bodies() = 0;
  // Send a range of `in` to each rank, and return what each has sent here.
  virtual std::vector<MessageBytes> alltoall(const std::uint8_t* in, const Ranges& given) = 0;
  // Sum n floats of `item` bytes in place.
  virtual void allreduce(void* dense, std::size_t n, std::size_t item) = 0;
};

// What one call learns for the next; see paropt_hpc.exchange.SumMemory.
struct SumMemory {
  Bounds bounds;  // empty if unknown
  std::optional<double> union_size;
};

struct SparseCall {
  MessageBytes message;
  void* dense;
  std::size_t n;
  std::size_t item;  // 4 or 8
  Scheme scheme;
  bool mean;     // scale each entry by 1/P before it is added
  double after;  // a factor on the finished sums
  std::optional<std::uint64_t> keep;
  SumMemory memory;
  Network network;
  const Pieces* pieces = nullptr;  // if set, they take the place of `dense`
};

// See paropt_hpc.exchange.SparseResult. Only schemes with ranges set more than `scheme`.
struct SparseResult {
  Scheme scheme;
  SumMemory memory = {};
  double imbalance = 1;
  MessageBytes dropped_indices = {}, dropped_values = {};  // in the workspace
};

struct SparseWorkspace {
  struct Entries {
    Workspace indices, values;
  };
  Entries own, decoded, sums, chosen, dropped;
  Workspace encoded, codes, errors, contiguous;
  double bound = 0;  // on the magnitudes of the last sums, apart from rounding; it spares a pass
};

// Whether the message is intact, but for another length or type. That is an invalid argument, which
// the caller refuses before anything is sent.
bool is_for_another_vector(const SparseKernels& kernels, const SparseCall& call);

// Collective over two ranks or more. Throws Damaged or ArgumentsDiffer on every rank, and what the
// transport throws.
SparseResult sparse_allreduce(SparseTransport& transport, const SparseKernels& kernels,
                              SparseWorkspace& workspace, const SparseCall& call);

}  // namespace paropt
