// Python bindings of the collectives: argument checks and GIL release, no loops.
#include <mpi.h>
#include <pybind11/numpy.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstdint>
#include <cstring>
#include <string>
#include <vector>

#include "base/common.hpp"
#include "bindings/mpi_arguments.hpp"
#include "bindings/mpi_entries.hpp"
#include "bindings/mpi_gossip.hpp"
#include "bindings/mpi_messages.hpp"
#include "bindings/mpi_quantized.hpp"
#include "bindings/mpi_tolerance.hpp"
#include "bindings/mpi_topk.hpp"

namespace py = pybind11;
using namespace paropt::bindings;

namespace {

#define PAROPT_TEXT_(x) #x
#define PAROPT_TEXT(x) PAROPT_TEXT_(x)

// From the macros of mpi.h, not from the library: it must be known before the first MPI call.
std::string built_with() {
#if defined(MPICH_VERSION)
  return "MPICH " MPICH_VERSION;
#elif defined(OPEN_MPI)
  return "Open MPI " PAROPT_TEXT(OMPI_MAJOR_VERSION) "." PAROPT_TEXT(
      OMPI_MINOR_VERSION) "." PAROPT_TEXT(OMPI_RELEASE_VERSION);
#elif defined(MPI_ABI_VERSION)
  return "MPI ABI " PAROPT_TEXT(MPI_ABI_VERSION) "." PAROPT_TEXT(MPI_ABI_SUBVERSION);
#else
  return "MPI " PAROPT_TEXT(MPI_VERSION) "." PAROPT_TEXT(MPI_SUBVERSION);
#endif
}

bool mpi_initialized() {
  int flag = 0;
  MPI_Initialized(&flag);
  return flag != 0;
}

// A handle is an int in MPICH and a pointer in Open MPI. mpi4py sign-extends the int, so the Python
// integer is read modulo 2^64.
template <class Handle>
Handle from_handle(const py::int_& handle) {
  const std::uint64_t bits = PyLong_AsUnsignedLongLongMask(handle.ptr());
  if (PyErr_Occurred()) throw py::error_already_set();
  static_assert(sizeof(Handle) <= sizeof bits);
  return paropt::load<Handle>(reinterpret_cast<const std::uint8_t*>(&bits));
}

MPI_Comm communicator(const py::int_& handle) {
  const auto comm = from_handle<MPI_Comm>(handle);
  if (comm == MPI_COMM_NULL) throw py::value_error("comm_handle must not be MPI_COMM_NULL");
  return comm;
}

void set_isa(const std::string& name) {
  for (const paropt::Isa isa : paropt::kIsas) {
    if (name == paropt::isa_name(isa)) return paropt::set_isa(isa);
  }
  throw py::value_error("name must be baseline, avx2 or avx512, got '" + name + "'");
}

// ---- lanes -----------------------------------------------------------------------------------

paropt::Algorithm algorithm_of(py::handle name) {
  if (const auto found = named<paropt::Algorithm>(kAlgorithms, name)) return *found;
  throw py::value_error(std::string("there is no algorithm '") + text_of(name) + "'");
}

// Returns the bytes sent. The communicator is the user's, and the wait has no deadline.
std::size_t lane_ring(paropt::Lane& lane, py::handle buffer, py::handle op_name) {
  const Array array(buffer, true);
  const auto op = named<paropt::Op>(paropt::kOps, op_name);
  const auto dtype = op ? array.reduced_as(*op) : std::nullopt;
  if (!dtype) throw py::value_error("buffer must be a vector that the ring can reduce");
  const WithoutGil release;
  const paropt::ErrorsReturn errors_return(lane.channel().comm);
  const std::size_t before = paropt::counts().sent;
  lane.allreduce(paropt::Algorithm::ring, array.data, array.data, array.bytes, *dtype, *op);
  return paropt::counts().sent - before;
}

void lane_skip_zeros(paropt::Lane& lane, int rule, std::size_t min_segment) {
  std::vector<bool> is_remote(lane.size(), true);
  for (const int rank : lane.nodes().members(lane.nodes().own().node)) is_remote[rank] = false;
  lane.channel().zeros.enable(static_cast<paropt::Skipping>(rule), min_segment,
                              std::move(is_remote));
}

// The share of their bytes that the segments have needed since the last call, in the busier
// direction.
double lane_take_moved_share(paropt::Lane& lane) {
  const auto sent = std::exchange(lane.channel().zeros.sent, {});
  const auto received = std::exchange(lane.channel().zeros.received, {});
  const double whole = std::max(sent.whole, received.whole);
  return whole > 0 ? std::max(sent.moved, received.moved) / whole : 1;
}

using PlanRow = std::tuple<std::size_t, py::str, py::str, py::str, int>;

void lane_set_plan(paropt::Lane& lane, const std::vector<PlanRow>& rows) {
  lane.plan.clear();
  for (const auto& [limit, algorithm, narrow, between, stripes] : rows) {
    lane.plan.push_back(
        {limit, algorithm_of(algorithm), algorithm_of(narrow), algorithm_of(between), stripes});
  }
}

// The memory is freed with the last view of the array.
py::array group_allocate(paropt::SharedGroup& group, std::size_t n, const py::dtype& dtype) {
  std::shared_ptr<char> memory;
  {
    WithoutGil release;
    memory = group.allocate(n * static_cast<std::size_t>(dtype.itemsize()));
  }
  return py::array(dtype, {static_cast<py::ssize_t>(n)}, {dtype.itemsize()}, memory.get(),
                   keeper(memory));
}

std::shared_ptr<paropt::Lane> make_lane(const py::int_& comm, std::vector<std::vector<int>> nodes,
                                        std::shared_ptr<paropt::SharedGroup> group,
                                        std::array<std::size_t, 3> limits,
                                        std::array<int, 4> tags) {
  const MPI_Comm all = communicator(comm);
  const WithoutGil release;
  return std::make_shared<paropt::Lane>(all, std::move(nodes), std::move(group),
                                        paropt::MessageLimits{limits[0], limits[1], limits[2]},
                                        paropt::Tags{tags[0], tags[1], tags[2], tags[3]});
}

// For a constructor that is collective. Other threads must run meanwhile: on another rank, theirs
// may have come first.
template <class T, class... Arguments>
std::shared_ptr<T> made_in_node(const py::int_& handle, Arguments... arguments) {
  const MPI_Comm node = communicator(handle);
  const WithoutGil release;
  return std::make_shared<T>(node, std::move(arguments)...);
}

void bind_neighborhood(py::module_& m) {
  using Ranks = std::vector<int>;
  const auto make = [](Ranks targets, Ranks sources, double own_weight, std::vector<double> weights,
                       std::size_t segment_bytes, std::uint16_t shared) {
    if (weights.size() != sources.size()) throw py::value_error("each source must have a weight");
    return paropt::Neighborhood{targets, sources, weights, own_weight, segment_bytes, shared};
  };
  py::class_<paropt::Neighborhood>(m, "Neighborhood").def(py::init(make));
  m.def("gossip_plan", &gossip_plan);
  m.def("tracked_plan", &tracked_plan);
}

void lend_threads(const py::capsule& team) {
  const void* const found = PyCapsule_GetPointer(team.ptr(), paropt::kThreadTeamName);
  if (found == nullptr) throw py::error_already_set();
  paropt::lend_threads(static_cast<const paropt::ThreadTeam*>(found));
}

void bind_threads(py::module_& m) {
  using paropt::ThreadLimits;
  const auto make = [](std::size_t cores, bool any_size) {
    return ThreadLimits{std::max<std::size_t>(1, cores),
                        any_size ? 0 : paropt::SharedGroup::kMinDivided};
  };
  py::class_<ThreadLimits>(m, "ThreadLimits")
      .def(py::init(make), py::arg("cores"), py::arg("any_size"));
  m.def("lend_threads", &lend_threads, py::arg("team"));
  m.def("set_progress_cores", &paropt::set_progress_cores, py::arg("cores"));
  m.def("use_cuda_driver", &paropt::InGpuContext::use_driver, py::arg("get"), py::arg("set"));
  // A poll that it waits for may call an operation that the program has written in Python.
  m.def("lend_gpu_context", &paropt::InGpuContext::lend, py::arg("context"),
        py::call_guard<WithoutGil>());
  m.def("divided_segment", &paropt::tolerance::divided_segment, py::arg("blocks"), py::arg("item"),
        py::arg("nodes"), py::arg("ranks"), py::arg("threads"), py::arg("width"));
  m.def("touched_by_thread", &paropt::touched_by_thread,
        "The bytes that each OpenMP thread has read and written in sums and copies so far.");
}

void bind_groups(py::module_& m) {
  using paropt::SharedGroup;
  using paropt::WaitTable;
  py::class_<SharedGroup, std::shared_ptr<SharedGroup>>(m, "SharedGroup")
      .def(py::init(&made_in_node<SharedGroup, std::vector<int>, bool, paropt::ThreadLimits>))
      .def("allocate", &group_allocate, py::arg("n"), py::arg("dtype"))
      .def_property("calls", &SharedGroup::calls, &SharedGroup::set_calls);
  py::class_<WaitTable, std::shared_ptr<WaitTable>>(m, "WaitTable")
      .def(py::init(&made_in_node<WaitTable, std::vector<int>, int, std::vector<std::string>>));
}

void bind_lanes(py::module_& m) {
  using paropt::Lane;
  py::class_<Lane, std::shared_ptr<Lane>>(m, "Lane")
      .def(py::init(&make_lane))
      .def("set_plan", &lane_set_plan)
      .def("ring", &lane_ring)
      .def("cut_segments",
           [](Lane& lane, std::size_t bytes) { lane.channel().limits.fragment_bytes = bytes; })
      .def("has_skipped", [](Lane& lane) { return lane.channel().zeros.memory() > 0; })
      .def("skip_zeros", &lane_skip_zeros)
      .def("skipped_bytes", [](Lane& lane) { return lane.channel().zeros.skipped_bytes(); })
      .def("take_moved_share", &lane_take_moved_share)
      .def(
          "one_shot_bytes", [](const Lane& lane) { return lane.shared().one_shot_bytes(); },
          "Bytes of the longest vector that is reduced with one wait.");
}

// ---- endpoints -------------------------------------------------------------------------------

// paropt_hpc.comm.core.native_entries.Entries lists the same.
PyMethodDef entry_table[] = {
    entry<&CollectiveCall::allreduce, 4>("allreduce", "(buffer, op, algorithm, out)"),
    entry<&CollectiveCall::iallreduce, 4>("iallreduce", "(buffer, op, algorithm, out)"),
    entry<&ToleranceCall::allreduce, 4>("rounded_allreduce", "(source, op, target, rounding)"),
    entry<&ToleranceCall::iallreduce, 4>("rounded_iallreduce", "(source, op, target, rounding)"),
    entry<&CollectiveCall::allgather, 3>("allgather", "(buffer, out, counts)"),
    entry<&CollectiveCall::reduce_scatter, 3>("reduce_scatter", "(buffer, out, op)"),
    entry<&CollectiveCall::neighbor_exchange, 3>("neighbor_exchange", "(buffer, out, neighbors)"),
    entry<&CollectiveCall::broadcast, 2>("broadcast", "(buffer, root)"),
    entry<&CollectiveCall::alltoall, 4>("alltoall", "(buffer, out, send_counts, recv_counts)"),
    entry<&CollectiveCall::gather, 3>("gather", "(buffer, out, root)"),
    entry<&CollectiveCall::scatter, 3>("scatter", "(buffer, out, root)"),
    entry<&CollectiveCall::barrier, 0>("barrier", "()"),
    entry<&CollectiveCall::average_pieces, 2>("average_pieces", "(source, target)"),
    entry<&CollectiveCall::in_node, 4>("in_node", "(vector, shares, own, divisor)"),
    entry<&CollectiveCall::sparse_allreduce, 9>(
        "sparse_allreduce", "(message, out, scheme, op, keep, after, bounds, union, plan_for)"),
    entry<&TopKCall::step, 6>("top_k", "(gradient, mean, residual, rule, plan, sums)"),
    entry<&QuantizedCall::without_references, 8>(
        "few_bits", "(source, target, plan, sum, state, bits, rate, surge)"),
    entry<&QuantizedCall::with_references, 8>(
        "delta", "(source, target, plan, sum, state, is_late, rate, surge)"),
    entry<&GossipCall::step, 5>("gossip", "(plan, params, velocity, step, pending)"),
    entry<&GossipCall::track, 4>("track", "(plan, factors, gradient, result)"),
    entry<&MessageCall::send, 3>("send", "(buffer, dest, tag)"),
    entry<&MessageCall::recv, 3>("recv", "(buffer, source, tag)"),
    entry<&MessageCall::isend, 3>("isend", "(buffer, dest, tag)"),
    entry<&MessageCall::irecv, 3>("irecv", "(buffer, source, tag)"),
    entry<&MessageCall::swap, 2>("swap", "(outgoing, incoming)"),
    entry<&MessageCall::post, 3>("post", "(tag, sends, receives)"),
    entry<&MessageCall::allgather_bytes, 2>("allgather_bytes", "(payload, lengths)"),
    entry<&MessageCall::alltoall_bytes, 1>("alltoall_bytes", "(payloads)"),
    entry<&MessageCall::neighbor_exchange_bytes, 3>("neighbor_exchange_bytes",
                                                    "(payload, neighbors, message_type)"),
};

py::dict entries_of(std::shared_ptr<Endpoint> endpoint, bool counts, bool defers) {
  const py::capsule self = keeper(std::make_shared<Entries>(Entries{endpoint, counts, defers}));
  py::dict functions;
  for (PyMethodDef& method : entry_table) {
    functions[method.ml_name] =
        py::reinterpret_steal<py::object>(PyCFunction_New(&method, self.ptr()));
  }
  return functions;
}

py::list take_traffic(Endpoint& endpoint) {
  py::list rows;
  for (int operation = 0; operation < kOperations; ++operation) {
    const auto [calls, volume, seconds, waited] = std::exchange(endpoint.traffic[operation], {});
    if (calls == 0 && seconds == 0 && volume.sent + volume.received == 0) continue;
    rows.append(py::make_tuple(operation, volume.sent, volume.received, seconds, waited, calls));
  }
  return rows;
}

// The seconds waited, the bytes sent, the seconds in the operations of a mask, and the calls.
py::tuple untaken_traffic(const Endpoint& endpoint, std::uint32_t timed) {
  Traffic total;
  for (int operation = 0; operation < kOperations; ++operation) {
    const Traffic& one = endpoint.traffic[operation];
    total.waited += one.waited;
    total.add(one.volume);
    total.seconds += timed >> operation & 1 ? one.seconds : 0;
    total.calls += one.calls;
  }
  return py::make_tuple(total.waited, total.volume.sent, total.seconds, total.calls);
}

py::tuple usage(const Endpoint& endpoint) {
  const paropt::Counts& now = paropt::counts();
  const double waited = endpoint.lane->waiting().seconds + endpoint.for_requests.seconds;
  return py::make_tuple(now.sent, now.received, waited);
}

std::size_t memory(const Endpoint& endpoint) {
  const auto of = [](const paropt::Lane& lane) {
    return lane.memory() + (lane.group() ? lane.group()->memory() : 0);
  };
  const std::size_t second = endpoint.background_queue.was_used() ? of(*endpoint.background) : 0;
  const std::size_t rounding = endpoint.rounding.bytes() + endpoint.background_rounding.bytes();
  return of(*endpoint.lane) + second + rounding + endpoint.ragged.memory();
}

void set_timeout(Endpoint& endpoint, double seconds, bool in_background) {
  endpoint.lane->waiting().timeout = endpoint.for_requests.timeout = seconds;
  if (in_background) endpoint.background_timeout = endpoint.background->waiting().timeout = seconds;
}

void set_plans(Endpoint& endpoint, const std::vector<PlanRow>& blocking,
               const std::vector<PlanRow>& background) {
  lane_set_plan(*endpoint.lane, blocking), lane_set_plan(*endpoint.background, background);
}

std::string missing(const Endpoint& endpoint, int peer) {
  const std::uint64_t call = std::max<std::uint64_t>(1, endpoint.board->calls());
  return endpoint.board->missing({peer, call, endpoint.for_requests.timeout});
}

bool can_start(const Endpoint& endpoint, py::handle name) {
  const paropt::Algorithm algorithm = algorithm_of(name);
  if (algorithm == paropt::Algorithm::shared && endpoint.background->on_one_node()) return true;
  return endpoint.has_threads && algorithm != paropt::Algorithm::mpi;
}

void stop(Endpoint& endpoint, bool cancel) {
  const WithoutGil release;
  endpoint.queue.stop(cancel), endpoint.background_queue.stop(cancel);
}

// paropt_hpc.comm.core._reference.Reference has the same methods, and describes them.
void bind_endpoints(py::module_& m) {
  using Lane = std::shared_ptr<paropt::Lane>;
  py::class_<Endpoint, std::shared_ptr<Endpoint>>(m, "Endpoint")
      .def(py::init<Lane, Lane, std::shared_ptr<paropt::WaitTable>, const py::object&>())
      .def("entries", &entries_of, py::arg("counts"), py::arg("defers"))
      .def("take_traffic", &take_traffic)
      .def("untaken_traffic", &untaken_traffic)
      .def("usage", &usage)
      .def("sparse_bound", [](const Endpoint& self) { return self.sparse_workspace.bound; })
      .def("memory", &memory)
      .def("set_timeout", &set_timeout)
      .def("set_plans", &set_plans)
      .def("defer_signals", [](Endpoint& self, int failure_tag) { self.failure_tag = failure_tag; })
      .def("enter", [](Endpoint& endpoint, int operation) { endpoint.board->enter(operation); })
      .def("leave", [](Endpoint& endpoint) { endpoint.board->leave(); })
      .def("beat", [](Endpoint&) { paropt::WaitTable::beat_everywhere(); })
      .def("missing", &missing)
      .def("can_start", &can_start)
      .def("has_open_messages", [](Endpoint& one) { return one.requests.has_open_messages(); })
      .def("fail", [](Endpoint& endpoint) { endpoint.lane->failed = true; })
      .def("stop", &stop)
      .attr("Neighborhood") = m.attr("Neighborhood");
  py::class_<paropt::Doorbell>(m, "Doorbell").def(py::init<>()).def("set", &paropt::Doorbell::set);
  m.attr("Request") = request_type();
}

}  // namespace

PYBIND11_MODULE(_mpi, m, py::mod_gil_not_used()) {
  m.doc() = "Collectives over MPI; import mpi4py.MPI first, which initialises MPI.";
  m.def("built_with", &built_with, "Name and version of the MPI this module was compiled against.");
  m.def("mpi_initialized", &mpi_initialized,
        "Whether the MPI library of this module is initialised.");
  m.def("set_bfloat16", [](const py::dtype& dtype) { bfloat16_number = dtype.num(); });
  m.def(
      "transfers_left", [] { return paropt::transfers_left.load(); },
      "Number of transfers that failed collectives have left pending in MPI.");
  m.def(
      "counts",
      [] {
        const paropt::Counts& now = paropt::counts();
        return py::make_tuple(now.sent, now.received, now.messages, now.rounds, now.touched);
      },
      "Of this thread so far: bytes sent and received, messages, rounds, and bytes touched.");
  m.def("isa", [] { return paropt::isa_name(paropt::isa()); });
  m.def("isas", &paropt::supported_isas);
  m.def("set_isa", &set_isa, py::arg("name"), "Choose an instruction set, as PAROPT_ISA does.");
  py::register_exception_translator(&translate);
  bind_threads(m);
  bind_groups(m);
  bind_lanes(m);
  bind_neighborhood(m);
  bind_endpoints(m);
}
