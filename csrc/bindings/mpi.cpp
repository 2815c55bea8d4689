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
#include "collectives/requests/progress.hpp"
#include "collectives/shared/shared_moves.hpp"
#include "collectives/transport/batch.hpp"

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

// The Python function that long waits call: it may raise, and lets Python handle signals.
std::function<void()> looking(const py::object& look) {
  if (look.is_none()) return {};
  return [look] {
    const struct WithGil {
      PyGILState_STATE state = parked_at_exit(PyGILState_Ensure);
      ~WithGil() { PyGILState_Release(state); }
    } held;
    PyObject* const result = parked_at_exit([&] { return PyObject_CallNoArgs(look.ptr()); });
    if (result == nullptr) throw py::error_already_set();
    Py_DECREF(result);
  };
}

// ---- lanes -----------------------------------------------------------------------------------

paropt::Algorithm algorithm_of(py::handle name) {
  if (const auto found = named<paropt::Algorithm>(kAlgorithms, name)) return *found;
  throw py::value_error(std::string("there is no algorithm '") + text_of(name) + "'");
}

// Check an all-reduce. The result runs it, and returns the bytes that it has sent through MPI.
std::function<std::size_t()> reduction(std::shared_ptr<paropt::Lane> lane,
                                       py::handle algorithm_name, py::handle buffer,
                                       py::handle result, py::handle op_name) {
  const Array in(buffer, false), out(result, true);
  const auto algorithm = algorithm_of(algorithm_name);
  const auto op = named<paropt::Op>(kOps, op_name);
  const auto dtype = op ? in.reduced_as(*op) : std::nullopt;
  if (!dtype || !out.fits(in) || !lane->can_run(algorithm)) {
    throw py::value_error("buffer and out must be matching vectors that the algorithm can reduce");
  }
  return [=, from = in.data, to = out.data, bytes = in.bytes] {
    const std::size_t before = paropt::counts().sent;
    lane->explained("the all-reduce",
                    [&] { lane->allreduce(algorithm, from, to, bytes, *dtype, *op); });
    return paropt::counts().sent - before;
  };
}

std::size_t lane_allreduce(std::shared_ptr<paropt::Lane> lane, py::handle algorithm,
                           py::handle buffer, py::handle result, py::handle op) {
  const auto run = reduction(lane, algorithm, buffer, result, op);
  const WithoutGil release;
  const paropt::ErrorsReturn errors_return(lane->channel().comm);  // it may be the user's
  return run();
}

std::shared_ptr<paropt::Job> progress_start(paropt::ProgressThread& thread,
                                            std::shared_ptr<paropt::Lane> lane,
                                            py::handle algorithm, py::handle buffer,
                                            py::handle result, py::handle op) {
  return thread.start(reduction(lane, algorithm, buffer, result, op));
}

using PlanRow = std::tuple<std::size_t, py::str, py::str, py::str, int>;

void lane_set_plan(paropt::Lane& lane, const std::vector<PlanRow>& rows) {
  lane.plan.clear();
  for (const auto& [limit, algorithm, narrow, between, stripes] : rows) {
    lane.plan.push_back(
        {limit, algorithm_of(algorithm), algorithm_of(narrow), algorithm_of(between), stripes});
  }
}

// Either half of an all-reduce inside the node, in place, with one slice for each local rank.
void lane_in_node(paropt::Lane& lane, py::handle vector, const std::vector<py::slice>& slices,
                  bool reduces) {
  paropt::SharedAllreduce& shared = lane.shared();
  const Array array(vector, true);
  const auto dtype = array.reduced_as(paropt::Op::sum);
  if (!array || (reduces && !dtype) || static_cast<int>(slices.size()) != lane.group()->size()) {
    throw py::value_error("vector must be a writable array with a share for each local rank");
  }
  paropt::Shares shares;
  for (const py::slice& slice : slices) {
    std::size_t start, stop, step, n;
    if (!slice.compute(array.bytes / array.item, &start, &stop, &step, &n) || step != 1) {
      throw py::value_error("a share must be a slice of consecutive elements");
    }
    shares.push_back({{start * array.item, n * array.item}});
  }
  const WithoutGil release;
  lane.explained("the all-reduce", [&] {
    if (!reduces) return shared_allgather(*lane.group(), shares, nullptr, array.data, array.bytes);
    const paropt::Fold sum{*dtype, paropt::Op::sum, 1};
    shared.reduce_scatter(array.data, array.data, array.bytes, sum, shares, false);
  });
}

std::size_t job_wait(paropt::Job& job, const py::object& look) {
  const std::function<void()> looks = looking(look);
  const WithoutGil release;
  return job.wait(looks);
}

py::list lane_share(paropt::Lane& lane, const py::array_t<std::uint8_t, py::array::c_style>& own) {
  std::vector<paropt::Shared> found;
  {
    const std::uint8_t* const from = own.data();
    const auto bytes = static_cast<std::size_t>(own.nbytes());
    WithoutGil release;
    lane.shared();
    found =
        lane.explained("the sharing of messages", [&] { return lane.group()->share(from, bytes); });
  }
  py::list views;
  for (const paropt::Shared& shared : found) {
    py::array view(py::dtype::of<std::uint8_t>(), {static_cast<py::ssize_t>(shared.bytes)}, {1},
                   shared.data.get(), keeper(shared.data));
    py::detail::array_proxy(view.ptr())->flags &= ~py::detail::npy_api::NPY_ARRAY_WRITEABLE_;
    views.append(std::move(view));
  }
  return views;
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
                                        std::array<std::size_t, 3> limits, double timeout,
                                        std::string elsewhere, bool background,
                                        const py::object& look) {
  return std::make_shared<paropt::Lane>(communicator(comm), std::move(nodes), std::move(group),
                                        paropt::LaneOptions{{limits[0], limits[1], limits[2]},
                                                            timeout,
                                                            std::move(elsewhere),
                                                            background,
                                                            looking(look)});
}

// ---- batches ---------------------------------------------------------------------------------

using Addressed = std::vector<std::pair<int, py::object>>;  // ranks and buffers

// Messages in flight, with all that they use.
struct Posted {
  std::shared_ptr<paropt::Lane> lane;
  std::vector<Array> arrays;
  paropt::Batch batch;

  Posted(std::shared_ptr<paropt::Lane> owner, int tag, const Addressed& sends,
         const Addressed& receives)
      : lane(std::move(owner)), batch(lane->channel().comm, lane->channel().swapped(), tag) {
    for (const Addressed* each : {&sends, &receives}) {
      for (const auto& [rank, buffer] : *each) {
        if (!arrays.emplace_back(buffer, each == &receives)) {
          throw py::value_error("a buffer must be a contiguous array");
        }
      }
    }
    const WithoutGil release;
    const Array* next = arrays.data();
    for (const auto& one : sends) batch.send(one.first, next->data, next->bytes), ++next;
    for (const auto& one : receives) batch.receive(one.first, next->data, next->bytes), ++next;
  }

  void wait(bool background) {
    paropt::Waiting& of_lane = lane->waiting();
    if (!background) return batch.wait(of_lane);
    const struct Restore {
      paropt::Waiting& waiting;
      int spins;
      double awake;
      ~Restore() { waiting.spins = spins, waiting.awake = awake; }
    } restore{of_lane, std::exchange(of_lane.spins, 0),
              std::exchange(of_lane.awake, paropt::kAwakeInBackground)};
    batch.wait(of_lane);
  }
};

void bind_batches(py::module_& m) {
  using paropt::Doorbell;
  const py::call_guard<WithoutGil> released;
  py::class_<Doorbell>(m, "Doorbell").def(py::init<>()).def("set", &Doorbell::set);
  py::class_<Posted>(m, "Batch")
      .def(py::init<std::shared_ptr<paropt::Lane>, int, const Addressed&, const Addressed&>())
      .def(
          "advance", [](Posted& posted) { return posted.batch.advance(); }, released)
      .def(
          "advance_until",
          [](Posted& posted, Doorbell& bell, double interval) {
            posted.batch.advance_until(bell, interval);
          },
          released)
      .def("wait", &Posted::wait, released);
}

void bind_neighborhood(py::module_& m) {
  using Ranks = std::vector<int>;
  const auto make = [](Ranks targets, Ranks sources, double own_weight, std::vector<double> weights,
                       std::size_t segment_bytes, std::uint16_t shared) {
    if (weights.size() != sources.size()) throw py::value_error("each source must have a weight");
    return paropt::Neighborhood{targets, sources, weights, own_weight, segment_bytes, shared};
  };
  py::class_<paropt::Neighborhood>(m, "Neighborhood").def(py::init(make));
}

void bind_groups(py::module_& m) {
  using paropt::SharedGroup;
  py::class_<SharedGroup, std::shared_ptr<SharedGroup>>(m, "SharedGroup")
      .def(py::init([](const py::int_& node, std::vector<int> ranks,
                       std::vector<std::string> operations) {
             return std::make_shared<SharedGroup>(communicator(node), std::move(ranks),
                                                  std::move(operations));
           }),
           py::arg("node_handle"), py::arg("ranks"), py::arg("operations"))
      .def("allocate", &group_allocate, py::arg("n"), py::arg("dtype"))
      .def("enter", &SharedGroup::enter, py::arg("operation"))
      .def("leave", &SharedGroup::leave)
      .def("missing", &SharedGroup::missing)
      .def_property("calls", &SharedGroup::calls, &SharedGroup::set_calls)
      .def("memory", &SharedGroup::memory);
}

void bind_lanes(py::module_& m) {
  using paropt::Job;
  using paropt::Lane;
  using paropt::ProgressThread;
  py::class_<Lane, std::shared_ptr<Lane>>(m, "Lane")
      .def(py::init(&make_lane), py::arg("comm_handle"), py::arg("nodes"), py::arg("group"),
           py::arg("limits"), py::arg("timeout"), py::arg("elsewhere"), py::arg("background"),
           py::arg("look"))
      .def("set_plan", &lane_set_plan)
      .def("allreduce", &lane_allreduce, py::arg("algorithm"), py::arg("buffer"), py::arg("out"),
           py::arg("op"), "Reduce `buffer` into `out`; return the bytes sent through MPI.")
      .def("in_node", &lane_in_node)
      .def("share", &lane_share, py::arg("own"),
           "Return the bytes of every rank, read-only, in memory that the next call overwrites.")
      .def(
          "set_timeout", [](Lane& lane, double seconds) { lane.waiting().timeout = seconds; },
          py::arg("seconds"))
      .def(
          "cancel", [](Lane& lane) { lane.waiting().cancelled = true; },
          "From any thread: end the current wait and every later one as on a timeout.")
      .def(
          "fail", [](Lane& lane) { lane.failed = true; }, "Refuse all later calls.")
      .def("explain", &Lane::explain, py::arg("reason"))
      .def("memory", &Lane::memory)
      .def("waited", [](const Lane& lane) { return lane.waiting().seconds; })
      .def(
          "one_shot_bytes", [](const Lane& lane) { return lane.shared().one_shot_bytes(); },
          "Bytes of the longest vector that is reduced with one wait.");
  py::class_<Job, std::shared_ptr<Job>>(m, "Job")
      .def("done", &Job::done)
      .def("failed", &Job::failed)
      .def("wait", &job_wait, py::arg("look"),
           "Wait until it is done; return the bytes sent through MPI.");
  py::class_<ProgressThread>(m, "ProgressThread")
      .def(py::init<>())
      .def("start", &progress_start, py::arg("lane"), py::arg("algorithm"), py::arg("buffer"),
           py::arg("out"), py::arg("op"))
      .def("stop", &ProgressThread::stop, py::call_guard<WithoutGil>());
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
  m.def("set_isa", &set_isa, py::arg("name"), "Choose an instruction set; meant for tests.");
  py::register_exception_translator(&translate);
  bind_groups(m);
  bind_lanes(m);
  bind_entries(m);
  bind_batches(m);
  bind_neighborhood(m);
}
