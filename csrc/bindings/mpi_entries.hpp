// One native entry for each collective, and for send and recv.
//
// Short collectives take less time than Python needs to check their arguments and to count their
// traffic. So an entry does both, and is called without pybind11's dispatcher. For any unusual
// argument it does nothing and returns None. Python then reports it, or converts it and calls an
// entry that does not count, so that ranks may take either way in the same call.
#pragma once

#include <pybind11/stl.h>

#include "bindings/mpi_arguments.hpp"
#include "bindings/mpi_sparse.hpp"
#include "collectives/transport/batch.hpp"

namespace paropt::bindings {
namespace {

// The collectives have the numbers of paropt_hpc.comm.core.lanes.OPERATIONS.
enum class Operation {
  allreduce,
  allgather,
  reduce_scatter,
  neighbor_exchange,
  broadcast,
  alltoall,
  gather,
  scatter,
  barrier,
  sparse_allreduce,
  send,
  recv,
  swap
};
constexpr int kOperations = 13;
constexpr int kSwapTag = 7310;  // as in paropt_hpc.comm.transfers._batch

struct Volume {
  std::uint64_t sent = 0;
  std::uint64_t received = 0;
};

struct Traffic {
  std::uint64_t calls = 0;
  Volume volume;
  double seconds = 0;
  double waited = 0;
};

struct Entries {
  std::shared_ptr<Lane> lane;
  bool counts;          // whether calls are counted, and announced to the ranks of the node
  py::object as_array;  // views a tensor or another buffer as an array, or raises
  py::object on_error;  // gets the exception of a call, and its arguments
  std::vector<py::object> mpi_ops;  // those of mpi4py, in the order of Op
  std::pair<int, int> tags;         // the first and last MPI tag of the user's messages
  Traffic traffic[kOperations] = {};
  LaneTransport sparse_transport{*lane};
  SparseWorkspace sparse_workspace = {};
};

// Empty if nothing was done. Else a number for Python, which is the sender for recv.
using Result = std::optional<int>;

PyObject* returned(Result result) { return PyLong_FromLong(*result); }
PyObject* returned(py::object& result) { return result.release().ptr(); }

class Call {
 public:
  Call(Entries& entries, PyObject* const* arguments)
      : entries_(entries),
        arguments_(arguments),
        lane_(*entries.lane),
        rank_(lane_.rank()),
        size_(lane_.size()) {}

  Result allreduce() {
    const bool in_place = arguments_[3] == Py_None;
    const Array in = array(0, in_place), out = in_place ? in : array(3, true);
    const auto op = op_at(1);
    const auto dtype = op ? in.reduced_as(*op) : std::nullopt;
    if (!dtype || !(in_place || (out.fits(in) && out.has_shape_of(in)))) return {};
    const auto algorithm = algorithm_at(2, in.bytes, *dtype);
    if (!algorithm) return {};
    const Volume volume =
        *algorithm == Algorithm::shared ? ring_volume(in.bytes, *dtype) : Volume{};
    return run(Operation::allreduce, "the all-reduce", volume,
               [&] { lane_.allreduce(*algorithm, in.data, out.data, in.bytes, *dtype, *op); });
  }

  Result reduce_scatter() {
    const Array in = array(0, false), out = array(1, true);
    const auto op = op_at(2);
    const auto dtype = op ? in.reduced_as(*op) : std::nullopt;
    if (!dtype || !out.fits(in, rank_, size_)) return {};
    const Algorithm algorithm = lane_.choose(in.bytes, *dtype);
    if (!lane_.can_run(algorithm)) return {};
    const std::size_t others = algorithm == Algorithm::shared ? in.bytes - out.bytes : 0;
    return run(Operation::reduce_scatter, "the reduce-scatter", {others, others},
               [&] { lane_.reduce_scatter(algorithm, in.data, out.data, in.bytes, *dtype, *op); });
  }

  Result neighbor_exchange() {
    const Array in = array(0, false), out = array(1, true);
    const auto dtype = in.reduced_as(Op::mean);
    if (!dtype || *dtype > Dtype::float64 || !out.fits(in)) return {};
    const auto& neighbors = py::handle(arguments_[2]).cast<const Neighborhood&>();
    const Volume volume{neighbors.targets.size() * in.bytes, neighbors.sources.size() * in.bytes};
    return run(Operation::neighbor_exchange, "neighbor_exchange", volume, [&] {
      lane_.mix(in.data, out.data, in.bytes / item_bytes(*dtype), *dtype, neighbors);
    });
  }

  Result allgather() {
    const Array own = array(0, false), all = array(1, true);
    const auto parts = own.is_like(all) ? parts_of(all, arguments_[2], size_) : std::nullopt;
    if (!parts || (*parts)[rank_].bytes != own.bytes) return {};
    if (own.data != all.data + (*parts)[rank_].begin && !own.is_apart_from(all)) return {};
    return run(Operation::allgather, "allgather", {(size_ - 1) * own.bytes, all.bytes - own.bytes},
               [&] { lane_.allgather(own.data, all.data, *parts); });
  }

  Result broadcast() {
    const int root = rank_at(1);
    const Array buffer = array(0, root != rank_);
    if (root < 0 || !buffer) return {};
    return run(Operation::broadcast, "broadcast", from_root(root, buffer.bytes),
               [&] { lane_.broadcast(buffer.data, buffer.bytes, root); });
  }

  Result gather() {
    const int root = rank_at(2);
    const Array own = array(0, false), all = root == rank_ ? array(1, true) : Array();
    if (root < 0 || !own || (root == rank_ && !own.fits(all, rank_, size_))) return {};
    const Volume reverse = from_root(root, own.bytes);
    return run(Operation::gather, "gather", {reverse.received, reverse.sent},
               [&] { lane_.gather(own.data, all.data, own.bytes, root); });
  }

  Result scatter() {
    const int root = rank_at(2);
    const Array own = array(1, true), all = root == rank_ ? array(0, false) : Array();
    if (root < 0 || !own || (root == rank_ && !own.fits(all, rank_, size_))) return {};
    return run(Operation::scatter, "scatter", from_root(root, own.bytes),
               [&] { lane_.scatter(all.data, own.data, own.bytes, root); });
  }

  Result alltoall() {
    const Array in = array(0, false), out = array(1, true);
    if (!in.is_like(out) || !in.is_apart_from(out)) return {};
    const auto given = parts_of(in, arguments_[2], size_);
    const auto taken = parts_of(out, arguments_[3], size_);
    if (!given || !taken || (*given)[rank_].bytes != (*taken)[rank_].bytes) return {};
    const std::size_t kept = (*given)[rank_].bytes;
    return run(Operation::alltoall, "alltoall", {in.bytes - kept, out.bytes - kept},
               [&] { lane_.alltoall(in.data, *given, out.data, *taken); });
  }

  Result barrier() {
    return run(Operation::barrier, "barrier", {}, [&] { lane_.barrier(); });
  }

  // Returns a result of the plan if there is no more to say, and otherwise outcome_of().
  py::object sparse_allreduce() {
    const Array message = array(0, false), dense = array(1, true);
    auto call = sparse_call(message, dense, arguments_[2], op_at(3), arguments_ + 4);
    if (!call) return {};
    const SparsePlan plan = plan_of(py::handle(arguments_[8])(call->n, call->item));
    if (is_for_another_vector(*plan.kernels, *call)) return {};
    LaneTransport& transport = entries_.sparse_transport;
    call->network = plan.network, transport.dense_algorithm = plan.dense_algorithm;
    transport.usage = {};
    SparseResult result{};
    Operation operation = Operation::sparse_allreduce;
    Volume volume;
    run(operation, "the sparse all-reduce", volume, [&] {
      result = paropt::sparse_allreduce(transport, *plan.kernels, entries_.sparse_workspace, *call);
      volume = {transport.usage.sent, transport.usage.received};
      if (result.scheme == Scheme::dense) operation = Operation::allreduce;
    });
    const bool has_ranges = result.scheme == Scheme::split || result.scheme == Scheme::reselect;
    if (has_ranges || !entries_.counts) return outcome_of(result, transport.usage);
    return result.scheme == Scheme::dense ? plan.dense_result : plan.allgather_result;
  }

  Result send() { return message(Operation::send); }
  Result recv() { return message(Operation::recv); }

  Result swap() {
    const std::vector<Array> given = arrays(0, false), taken = arrays(1, true);
    if (given.empty() || taken.empty() || given[rank_].bytes != taken[rank_].bytes) return {};
    counted(Operation::swap, {}, [&] {
      if (taken[rank_].data != given[rank_].data) {
        std::memmove(taken[rank_].data, given[rank_].data, given[rank_].bytes);
      }
      Batch batch(lane_.channel().comm, lane_.channel().swapped(), kSwapTag);
      for (int to = rank_; (to = (to + 1) % size_) != rank_;) {
        if (given[to].bytes) batch.send(to, given[to].data, given[to].bytes);
      }
      for (int from = rank_; (from = (from + size_ - 1) % size_) != rank_;) {
        if (taken[from].bytes) batch.receive(from, taken[from].data, taken[from].bytes);
      }
      batch.wait(lane_.waiting());
    });
    return 1;
  }

 private:
  // A list with an array for each rank; else empty.
  std::vector<Array> arrays(int index, bool writable) const {
    PyObject* const list = arguments_[index];
    if (!PyList_Check(list) || PyList_GET_SIZE(list) != size_) return {};
    std::vector<Array> found(size_);
    for (int rank = 0; rank < size_; ++rank) {
      if (!(found[rank] = Array(PyList_GET_ITEM(list, rank), writable))) return {};
    }
    return found;
  }

  Result message(Operation operation) {
    const bool sends = operation == Operation::send, any = !sends && arguments_[1] == Py_None;
    const Array buffer = array(0, !sends);
    const int peer = any ? MPI_ANY_SOURCE : rank_at(1), first_tag = entries_.tags.first;
    const auto tag = below(entries_.tags.second - first_tag + 1, arguments_[2]);
    Channel& channel = lane_.channel();
    if (!buffer || !tag || buffer.bytes > channel.limits.max_count) return {};
    if (!any && (peer < 0 || peer == rank_)) return {};
    Transfer transfer;
    counted(operation, {}, [&] {
      sends ? transfer.send(channel.comm, peer, first_tag + *tag, buffer.data, buffer.bytes)
            : transfer.receive(channel.comm, peer, first_tag + *tag, buffer.data, buffer.bytes);
      transfer.wait(channel.waiting);
    });
    return transfer.peer();
  }

  Array array(int index, bool writable) const {
    const py::handle given = arguments_[index];
    if (py::isinstance<py::array>(given)) return Array(given, writable);
    try {
      return Array(entries_.as_array(given), writable);
    } catch (const py::error_already_set& error) {
      if (!error.matches(PyExc_Exception)) throw;
      return {};
    }
  }

  // -1 if it is no rank.
  int rank_at(int index) const {
    const auto rank = below(size_, arguments_[index]);
    return rank ? static_cast<int>(*rank) : -1;
  }

  std::optional<Op> op_at(int index) const {
    for (std::size_t op = 0; op < entries_.mpi_ops.size(); ++op) {
      if (entries_.mpi_ops[op].ptr() == arguments_[index]) return static_cast<Op>(op);
    }
    return named<Op>(kOps, arguments_[index]);
  }

  std::optional<Algorithm> algorithm_at(int index, std::size_t bytes, Dtype dtype) const {
    const bool chosen = std::strcmp(text_of(arguments_[index]), "auto") == 0;
    const auto algorithm =
        chosen ? lane_.choose(bytes, dtype) : named<Algorithm>(kAlgorithms, arguments_[index]);
    if (!algorithm || (!chosen && *algorithm == Algorithm::hierarchical_narrow)) return {};
    return lane_.can_run(*algorithm) ? algorithm : std::nullopt;
  }

  // Twice the buffer less two chunks.
  Volume ring_volume(std::size_t bytes, Dtype dtype) const {
    const auto chunk = [&](int owner) {
      return Range{0, bytes}.chunk(owner % size_, size_, item_bytes(dtype)).bytes;
    };
    const std::size_t both = 2 * bytes - chunk(rank_);
    return {both - chunk(rank_ + 1), both - chunk(rank_ + size_ - 1)};
  }

  Volume from_root(int root, std::size_t bytes) const {
    return root == rank_ ? Volume{(size_ - 1) * bytes, 0} : Volume{0, bytes};
  }

  template <class Work>
  Result run(const Operation& operation, const char* name, const Volume& least, Work work) {
    SharedGroup* const board = entries_.counts ? lane_.group() : nullptr;
    counted(operation, least, [&] {
      if (board) board->enter(static_cast<int>(operation));
      lane_.explained(name, work);
      if (board) board->leave();
    });
    return 1;
  }

  // Count the bytes of the messages, or the `least` that the operation needs if that is more. The
  // work may still change both arguments.
  template <class Work>
  void counted(const Operation& operation, const Volume& least, Work work) {
    const Counts &now = counts(), before = now;
    const double waited = lane_.waiting().seconds;
    const auto start = Clock::now();
    {
      const WithoutGil release;
      work();
    }
    Traffic& traffic = entries_.traffic[static_cast<int>(operation)];
    traffic.calls += 1;
    traffic.volume.sent += std::max(least.sent, now.sent - before.sent);
    traffic.volume.received += std::max(least.received, now.received - before.received);
    traffic.seconds += seconds_since(start);
    traffic.waited += lane_.waiting().seconds - waited;
  }

  Entries& entries_;
  PyObject* const* arguments_;
  Lane& lane_;
  int rank_;
  int size_;
};

py::object ours(const char* name) { return py::module_::import("paropt_hpc.errors").attr(name); }

void raise_as(py::handle cls, const char* text, bool on_every_rank) {
  py::object error = cls(text);
  if (on_every_rank) error.attr("on_every_rank") = true;
  PyErr_SetObject(cls.ptr(), error.ptr());
}

// Set Python's exception for a TimedOut, a Mismatch or an MpiError; throw any other again.
void translate(std::exception_ptr thrown) {
  try {
    if (thrown) std::rethrow_exception(thrown);
  } catch (const TimedOut& error) {
    raise_as(ours("CollectiveTimeout"), error.what(), false);
  } catch (const Mismatch& error) {
    raise_as(ours("CollectiveMismatch"), error.what(), true);
  } catch (const Damaged& error) {
    raise_as(ours("MessageError"), error.what(), true);
  } catch (const ArgumentsDiffer& error) {
    raise_as(PyExc_ValueError, error.what(), true);
  } catch (const MpiError& error) {
    const py::object cls = py::module_::import("mpi4py.MPI").attr("Exception");
    PyErr_SetObject(cls.ptr(), cls(error.code).ptr());
  }
}

// Turn the current exception into Python's, and show it to the communicator.
void report(const Entries& entries, PyObject* const* arguments, Py_ssize_t count) {
  try {
    translate(std::current_exception());
  } catch (py::error_already_set& error) {
    error.restore();
  } catch (const std::bad_alloc& error) {
    PyErr_SetString(PyExc_MemoryError, error.what());
  } catch (const std::exception& error) {
    PyErr_SetString(PyExc_RuntimeError, error.what());
  }
  py::error_already_set error;
  try {
    entries.on_error(error.value(), std::vector<py::handle>(arguments, arguments + count));
    error.restore();
  } catch (py::error_already_set& another) {
    another.restore();
  }
}

template <auto kMethod, Py_ssize_t kArguments>
PyObject* enter(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  if (count != kArguments) {
    return PyErr_Format(PyExc_TypeError, "takes %zd arguments, got %zd", kArguments, count);
  }
  Entries& entries = **static_cast<std::shared_ptr<Entries>*>(PyCapsule_GetPointer(self, nullptr));
  try {
    if (!entries.lane->failed) {
      if (auto result = (Call(entries, arguments).*kMethod)()) return returned(result);
    }
    if (entries.counts) Py_RETURN_NONE;
    throw std::runtime_error("the communicator has failed, or an argument is not an integer");
  } catch (const std::exception&) {
    report(entries, arguments, count);
    return nullptr;
  }
}

template <auto kMethod, Py_ssize_t kArguments>
PyMethodDef entry(const char* name, const char* signature) {
  const auto call = reinterpret_cast<void*>(&enter<kMethod, kArguments>);
  return {name, reinterpret_cast<PyCFunction>(call), METH_FASTCALL, signature};
}

// In the order of Operation.
PyMethodDef methods[kOperations] = {
    entry<&Call::allreduce, 4>("allreduce", "(buffer, op, algorithm, out)"),
    entry<&Call::allgather, 3>("allgather", "(buffer, out, counts)"),
    entry<&Call::reduce_scatter, 3>("reduce_scatter", "(buffer, out, op)"),
    entry<&Call::neighbor_exchange, 3>("neighbor_exchange", "(buffer, out, neighborhood)"),
    entry<&Call::broadcast, 2>("broadcast", "(buffer, root)"),
    entry<&Call::alltoall, 4>("alltoall", "(buffer, out, send_counts, recv_counts)"),
    entry<&Call::gather, 3>("gather", "(buffer, out, root)"),
    entry<&Call::scatter, 3>("scatter", "(buffer, out, root)"),
    entry<&Call::barrier, 0>("barrier", "()"),
    entry<&Call::sparse_allreduce, 9>(
        "sparse_allreduce", "(message, out, scheme, op, keep, after, bounds, union, plan_for)"),
    entry<&Call::send, 3>("send", "(buffer, dest, tag)"),
    entry<&Call::recv, 3>("recv", "(buffer, source, tag)"),
    entry<&Call::swap, 2>("swap", "(outgoing, incoming)"),
};

py::dict functions_of(std::shared_ptr<Entries> entries) {
  py::dict functions;
  for (PyMethodDef& method : methods) {
    functions[method.ml_name] =
        py::reinterpret_steal<py::object>(PyCFunction_New(&method, keeper(entries).ptr()));
  }
  return functions;
}

py::list take_traffic(Entries& entries) {
  py::list rows;
  for (int i = 0; i < kOperations; ++i) {
    const Traffic one = std::exchange(entries.traffic[i], {});
    if (one.calls == 0) continue;
    const bool sparse = static_cast<Operation>(i) == Operation::sparse_allreduce;
    rows.append(py::make_tuple(sparse ? "allgather_bytes" : methods[i].ml_name, one.volume.sent,
                               one.volume.received, one.seconds, one.waited, one.calls));
  }
  return rows;
}

void bind_entries(py::module_& m) {
  py::class_<Entries, std::shared_ptr<Entries>>(m, "Entries")
      .def(py::init<std::shared_ptr<Lane>, bool, py::object, py::object, std::vector<py::object>,
                    std::pair<int, int>>())
      .def("functions", &functions_of, "The entries by name; they keep the lane alive.")
      .def("take_traffic", &take_traffic,
           "Since the last call: name, bytes sent and received, seconds, seconds waited, calls.");
}

}  // namespace
}  // namespace paropt::bindings
