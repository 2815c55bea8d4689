// A lane: the communicators and the memory with which one thread reduces buffers over all ranks.
//
// Lanes share neither, so that a progress thread and its caller can reduce at the same time.
// Recursive doubling and the exchange between nodes would round 16-bit floats at every hop. They
// are therefore widened to float32, kPiece elements at a time, and rounded once at the end. The
// ring and shared memory need no such copy.
//
// hierarchical: in every round through shared memory (shared_allreduce.hpp) each of the first
// `leaders` ranks of the node folds one part. It reduces this part with the leaders at the same
// place on the other nodes, by recursive doubling if it is short, else by ring. Then the node
// copies the result.
//
// hierarchical_narrow: the same, but the sum of a node is rounded to 16 bits for the way between
// nodes, if the buffer has 16 bits. That halves those bytes, and rounds twice.
#pragma once

#include <mpi.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "fold.hpp"
#include "neighbor_exchange.hpp"
#include "shared_allreduce.hpp"
#include "shared_group.hpp"
#include "waiting.hpp"

namespace paropt {

enum class Algorithm { ring, recursive_doubling, shared, hierarchical, hierarchical_narrow };

struct LaneOptions {
  std::size_t segment_bytes = 1024 * 1024;  // of one message
  std::size_t max_count = 1;                // largest count given to MPI
  double timeout = 0;                       // seconds until a wait fails; 0: never
  int leaders = 1;                          // ranks of a node that exchange with other nodes
  std::string elsewhere;                    // the ranks of the other nodes, for error messages
  bool background = false;                  // yield the core sooner: other threads compute on it
  std::function<void()> look;               // see Waiting
};

// The operations that have a fast path in the bindings, with the numbers that SharedGroup::enter
// takes, and the traffic of these paths.
enum class FastPath { allreduce, allgather, reduce_scatter, neighbor_exchange };
constexpr int kFastPaths = 4;

struct FastCalls {
  std::uint64_t calls = 0;
  std::uint64_t sent = 0;  // bytes that a bandwidth-optimal algorithm sends
  std::uint64_t received = 0;
  double seconds = 0;
  double waited = 0;
};

class Lane {
 public:
  // Local. The caller owns the communicators: `comm` has all ranks, `across` the leaders at this
  // rank's place on every node (MPI_COMM_NULL if this rank does not lead). `group` is null if the
  // node cannot share memory; only ring and recursive_doubling work then.
  Lane(MPI_Comm comm, MPI_Comm across, std::shared_ptr<SharedGroup> group, LaneOptions options);

  // Collective: reduce in[0..n) of all ranks into out[0..n); return the bytes this rank has sent
  // through MPI. `in` and `out` are the same or do not overlap. Throws TimedOut, Mismatch,
  // std::runtime_error on an MPI error, std::invalid_argument for an unavailable algorithm.
  std::size_t allreduce(Algorithm algorithm, const void* in, void* out, std::size_t n, Dtype dtype,
                        Op op);

  // Collective, all ranks on one node: as SharedAllreduce::reduce_scatter.
  void reduce_scatter(const void* in, void* out, std::size_t n, Dtype dtype, Op op);

  // As in neighbor_exchange.hpp, for float32 and float64, with a timeout of its own.
  void mix(const void* in, void* out, std::size_t n, Dtype dtype, const Neighborhood& neighborhood,
           double timeout);

  // Collective inside the node, see SharedGroup.
  void gather(const void* own, std::size_t bytes, void* out);
  std::vector<Shared> share(const void* own, std::size_t bytes);

  int rank() const { return rank_; }
  int size() const { return size_; }
  SharedGroup* group() const { return group_.get(); }
  // Throws std::invalid_argument where the node cannot share memory.
  SharedAllreduce& shared() const;
  double waited() const { return own_.seconds + (group_ ? group_->waiting.seconds : 0); }
  // Set the timeout of later waits; 0: none.
  void set_timeout(double seconds);
  // Callable from any thread: end the current wait and every later one as on a timeout.
  void cancel();
  // Bytes that this lane has allocated for its segments.
  std::size_t memory() const { return workspace_.size() + wide_.size() * sizeof(float); }
  // Return `reason`, the timeout and the ranks that are missing, as an error message.
  std::string explain(const std::string& reason) const;

  // Up to this number of bytes the fast path of the bindings always uses algorithm `shared`.
  std::size_t short_bytes = 0;
  FastCalls fast_calls[kFastPaths];

 private:
  // Elements widened at a time. It keeps the two lanes of a communicator below 8 MB in all.
  static constexpr std::size_t kPiece = 64 * 1024;
  static constexpr std::size_t kShort = 16 * 1024;  // bytes; limit for recursive doubling

  template <class T>
  std::size_t run(Algorithm algorithm, const T* in, T* out, std::size_t n, Op op);
  template <class T>
  std::size_t run_wide(Algorithm algorithm, const T* in, T* out, std::size_t n, Op op);
  // The workspace for messages: the lane's own memory, or the group's scratch memory if that is
  // long enough. The latter is free only while the group reduces nothing.
  enum class Work { own, scratch };
  template <class T>
  std::size_t run_messages(Algorithm algorithm, MPI_Comm comm, T* data, std::size_t n, Op op,
                           Work work);
  template <class T>
  std::size_t run_hierarchical(const T* in, T* out, std::size_t n, Op op);
  template <class T>
  std::size_t run_hierarchical_narrow(float* data, T* halves, std::size_t n, Op op);
  template <class T>
  void run_mix(const T* in, T* out, std::size_t n, const Neighborhood& neighborhood);
  template <class F>
  decltype(auto) explained(const char* what, F run);
  SharedAllreduce& shared_by_all() const;
  void* workspace(std::size_t bytes, Work work);

  MPI_Comm comm_;
  MPI_Comm across_;
  std::shared_ptr<SharedGroup> group_;
  std::unique_ptr<SharedAllreduce> shared_;
  LaneOptions options_;
  Waiting own_;
  int rank_ = 0;
  int size_ = 1;
  std::uint64_t shared_mixes_ = 0;
  std::vector<char> workspace_;
  std::vector<float> wide_;
};

}  // namespace paropt
