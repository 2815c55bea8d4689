// A stand-in for libnccl, for our binding and CuPy's. It enforces the rules of NCCL's user guide,
// which the comments quote.
#include <algorithm>
#include <filesystem>
#include <random>
#include <thread>
#include <utility>

#include "base/half.hpp"
#include "nccl_transfers.hpp"

namespace emulated::nccl {

enum Type { kInt8, kUint8, kInt32, kUint32, kInt64, kUint64, kHalf, kFloat, kDouble, kBfloat16 };
enum Reduction { kSum, kProduct, kMax, kMin, kAverage };

struct UniqueId {
  char name[128];
};

thread_local int depth = 0;
thread_local std::shared_ptr<Group> open_group;

Communicator& usable(Communicator* comm) {
  require(comm != nullptr && !comm->is_freed, kInvalidArgument, "the communicator does not exist");
  return *comm;
}

bool has_left(const Communicator& comm, int rank) {
  return exists(comm.path("left", rank)) || !exists(comm.folder);
}

// Its transfers end at once. The last rank removes the folder.
void leave(Communicator& comm) {
  comm.is_freed = true;
  publish(comm.path("left", comm.rank));
  for (int rank = 0; rank < comm.size; ++rank) {
    if (!has_left(comm, rank)) return;
  }
  const std::string removed = comm.folder + ".removed";  // only one rank can rename it
  if (std::rename(comm.folder.c_str(), removed.c_str()) == 0) std::filesystem::remove_all(removed);
}

// "Each rank is associated to a CUDA device, which has to be set before", and the call "implicitly
// synchronizes with other ranks".
Communicator* join(int size, const UniqueId& id, int rank) {
  require(rank >= 0 && rank < size, kInvalidArgument, "the rank is out of range");
  require(depth == 0, kInvalidUsage, "it cannot be merged with other calls");
  set_device(selected_device());
  Communicator comm = {std::filesystem::temp_directory_path() / id.name, size, rank,
                       current_device()};
  std::filesystem::create_directory(comm.folder);
  require(!exists(comm.path("gpu", rank)), kInvalidUsage, "the rank must be unique");
  // A GPU is its place on the bus and its host, whose name NCCL_HOSTID replaces. NCCL reads
  // that only once.
  const char* named = std::getenv("NCCL_HOSTID");
  static const std::string host =
      named ? named : "node " + std::to_string(setting("EMULATED_NODE"));
  const std::string own = char(properties(comm.device).pciBusID) + host;
  publish(comm.path("gpu", rank), own);
  std::set<std::string> gpus;
  for (int other = 0; other < size; ++other) {
    block_until([&] { return exists(comm.path("gpu", other)); }, "hangs: not all ranks call it");
    const std::string& gpu = *gpus.insert(read(comm.path("gpu", other))).first;
    if (gpu.substr(1) == host) comm.node.push_back(other);
  }
  if (int(gpus.size()) < size) leave(comm);
  require(int(gpus.size()) == size, kInvalidUsage, "two ranks have the same GPU");
  static std::once_flag once;
  std::call_once(once, [] { std::thread(serve_peers).detach(); });
  return new Communicator(comm);
}

// It flushes all operations, and "is an intra-node collective call, which all ranks on the same
// node should call to avoid a hang".
void destroy(Communicator& comm) {
  for (const auto& group : std::list(queued_groups)) {
    if (group->comm == &comm) reach(group->mark);
  }
  leave(comm);
  try {
    for (const int rank : comm.node) {
      block_until([&] { return has_left(comm, rank); }, "hangs: not all ranks of the node call it");
    }
  } catch (const Refusal&) {
    sticky_error = cudaErrorLaunchFailure;  // CuPy ignores the status of this call
    throw;
  }
}

// It ends only its own kernels. Then it frees pinned memory, which waits for all others of the GPU.
void abort(Communicator& comm) { leave(comm), finish(comm.device); }

void end_group() {
  require(depth > 0, kInvalidUsage, "no group has been started");
  if (--depth == 0) launch(std::exchange(open_group, nullptr));
}

template <class T>
T combined(T a, T b, int op) {
  if constexpr (std::is_class_v<T>) {
    return paropt::rounded<T>(combined(to_float(a), to_float(b), op));
  } else {
    return op == kSum       ? a + b
           : op == kProduct ? a * b
           : op == kMax     ? std::max(a, b)
                            : std::min(a, b);
  }
}

// A term of an average: floats are multiplied by 1 / ranks, which is rounded to their type.
// Integers are divided after the sum. See hostToDevRedOp in NCCL's src/enqueue.cc.
template <class T>
T share_of(T x, Word ranks) {
  if constexpr (std::is_class_v<T>) {
    return combined(x, paropt::rounded<T>(float(1.0 / ranks)), kProduct);
  } else {
    return std::is_integral_v<T> ? x : x * T(1.0 / ranks);
  }
}

// The sum has another order than ours, since NCCL promises none.
template <class T>
void reduce(const std::string& rows, Word count, int op, char* to) {
  const T* all = reinterpret_cast<const T*>(rows.data());
  T* result = reinterpret_cast<T*>(to);
  const Word total = rows.size() / sizeof(T);
  for (Word i = total; i-- > 0;) {
    T &a = result[i % count], b = op == kAverage ? share_of(all[i], total / count) : all[i];
    a = i >= total - count ? b : combined(a, b, op == kAverage ? kSum : op);
    if constexpr (std::is_integral_v<T>) a /= T(op == kAverage && i < count ? total / count : 1);
  }
}

// One call that communicates. Outside a group it is a group of its own.
class Call {
 public:
  Call(Communicator* comm, Word count, int type, cudaStream_t stream)
      : comm_(usable(comm)), count_(count), type_(type) {
    constexpr Word kBytes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};
    require(type >= kInt8 && type <= kBfloat16, kInvalidArgument, "the type is not known");
    size_ = count * kBytes[type];
    // "There is no need to set the CUDA device before every NCCL communication call."
    if (is_default(stream)) {
      context_stack.push_back(comm_.device);
      stream = &stream_of(stream);
      context_stack.pop_back();
    }
    require(stream_of(stream).device == comm_.device, kInvalidArgument,
            "the stream is not on the communicator's GPU");
    group_->streams.insert(stream);
    group_->comm = &comm_;
  }

  void point_to_point(bool is_send, const void* buffer, int peer) {
    require(peer != comm_.rank || depth > 0, kInvalidUsage,
            "a rank can be its own peer only in a group");
    add(is_send, checked(buffer, size_), peer);
    end();
  }

  void broadcast(const void* from, void* to, int root) {
    collective_ = "broadcast from " + std::to_string(root);
    add(false, checked(to, size_), root);
    for (int peer = 0; comm_.rank == root && peer < comm_.size; ++peer)
      add(true, checked(from, size_), peer);
    end();
  }

  void all_gather(const void* from, void* to) {
    collective_ = "all-gather";
    gather(checked(from, size_), checked(to, size_ * comm_.size));
  }

  void all_reduce(const void* from, void* to, int op) {
    const auto function = type_ == kFloat      ? reduce<float>
                          : type_ == kDouble   ? reduce<double>
                          : type_ == kInt32    ? reduce<std::int32_t>
                          : type_ == kInt64    ? reduce<std::int64_t>
                          : type_ == kHalf     ? reduce<paropt::Float16>
                          : type_ == kBfloat16 ? reduce<paropt::BFloat16>
                                               : nullptr;
    require(function && op >= kSum && op <= kAverage, kInvalidArgument,
            "the reduction is not emulated");
    collective_ = "all-reduce by " + std::to_string(op);
    char *source = checked(from, size_), *target = checked(to, size_);
    const auto rows = std::make_shared<std::string>(size_ * comm_.size, 0);
    group_->reductions.push_back([=, count = count_] { function(*rows, count, op, target); });
    gather(source, rows->data());
  }

 private:
  // It takes "any CUDA pointers that are accessible from the CUDA device associated to the
  // communicator".
  char* checked(const void* buffer, Word size) const {
    require(is_accessible(buffer, size, comm_.device), kInvalidArgument,
            "the communicator's GPU cannot access the buffer");
    return bytes_at(buffer);
  }

  void gather(char* own, char* rows) {
    for (int peer = 0; peer < comm_.size; ++peer)
      add(true, own, peer), add(false, rows + peer * size_, peer);
    end();
  }

  // There are no tags: calls match in order, "with the same datatype and the same count".
  void add(bool is_send, char* data, int peer) {
    using std::to_string;
    require(peer >= 0 && peer < comm_.size, kInvalidArgument, "the peer is out of range");
    const std::string connection = (collective_.empty() ? "pair-" : "all-") +
                                   to_string(is_send ? comm_.rank : peer) + "-" +
                                   to_string(is_send ? peer : comm_.rank);
    const std::string own_end = comm_.path(connection + "-end", is_send);
    const Word number = comm_.transfers[own_end]++;
    if (number == 0)
      group_->connections.emplace_back(own_end, comm_.path(connection + "-end", !is_send));
    const std::string call = (collective_.empty() ? "message" : collective_) + " of " +
                             to_string(count_) + " entries of type " + to_string(type_);
    group_->transfers.push_back(
        {&comm_, is_send, comm_.path(connection, number), call, data, size_});
    if (is_send && peer != comm_.rank) counts.nccl_bytes += size_;
  }

  void end() const {
    if (depth == 0) launch(group_);
  }

  Communicator& comm_;
  Word count_, size_;
  int type_;
  std::string collective_;
  std::shared_ptr<Group> group_ = depth > 0 ? open_group : std::make_shared<Group>();
};

extern "C" {

const char* ncclGetErrorString(Result result) {
  return result == kSuccess           ? "no error"
         : result == kInvalidArgument ? "invalid argument"
         : result == kInvalidUsage    ? "invalid usage"
                                      : "unhandled cuda error";
}
int ncclGetVersion(int* version) { ENTRY(int, *version = 22800); }

int ncclGetUniqueId(UniqueId* id) {
  ENTRY(int, *id = {},
        std::sprintf(id->name, "emulated-nccl-%d-%x", getpid(), std::random_device()()));
}
int ncclCommInitRankConfig(Communicator** made, int size, UniqueId id, int rank, void*) {
  ENTRY(int, *made = join(size, id, rank));
}
int ncclCommInitRank(Communicator** made, int size, UniqueId id, int rank) {
  ENTRY(int, *made = join(size, id, rank));
}
int ncclCommDestroy(Communicator* comm) { ENTRY(int, destroy(usable(comm))); }
int ncclCommAbort(Communicator* comm) { ENTRY(int, if (comm != nullptr) abort(*comm)); }
int ncclCommCount(Communicator* comm, int* size) { ENTRY(int, *size = usable(comm).size); }
int ncclCommUserRank(Communicator* comm, int* rank) { ENTRY(int, *rank = usable(comm).rank); }
int ncclCommCuDevice(Communicator* comm, int* device) { ENTRY(int, *device = usable(comm).device); }
int ncclCommGetAsyncError(Communicator* comm, Result* error) {
  ENTRY(int, *error = usable(comm).error);
}

int ncclGroupStart() { ENTRY(int, if (depth++ == 0) open_group = std::make_shared<Group>()); }
int ncclGroupEnd() { ENTRY(int, end_group()); }

int ncclSend(const void* from, size_t count, int type, int peer, Communicator* comm,
             cudaStream_t stream) {
  ENTRY(int, Call(comm, count, type, stream).point_to_point(true, from, peer));
}
int ncclRecv(void* to, size_t count, int type, int peer, Communicator* comm, cudaStream_t stream) {
  ENTRY(int, Call(comm, count, type, stream).point_to_point(false, to, peer));
}
int ncclBroadcast(const void* from, void* to, size_t count, int type, int root, Communicator* comm,
                  cudaStream_t stream) {
  ENTRY(int, Call(comm, count, type, stream).broadcast(from, to, root));
}
int ncclAllGather(const void* from, void* to, size_t count, int type, Communicator* comm,
                  cudaStream_t stream) {
  ENTRY(int, Call(comm, count, type, stream).all_gather(from, to));
}
int ncclAllReduce(const void* from, void* to, size_t count, int type, int op, Communicator* comm,
                  cudaStream_t stream) {
  ENTRY(int, Call(comm, count, type, stream).all_reduce(from, to, op));
}

}  // extern "C"

}  // namespace emulated::nccl
