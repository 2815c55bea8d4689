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
#include "collectives/lane.hpp"
#include "collectives/link_wait.hpp"
#include "collectives/neighbor_exchange.hpp"
#include "collectives/progress.hpp"
#include "collectives/shared_allreduce.hpp"
#include "collectives/shared_group.hpp"
#include "collectives/transfer.hpp"

namespace py = pybind11;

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

void bind_link_wait(py::module_& m) {
  using paropt::Doorbell;
  py::class_<Doorbell>(m, "Doorbell").def(py::init<>()).def("set", &Doorbell::set);
  m.def("wait_in_background", [](const py::int_& handle, Doorbell& bell, double interval) {
    const auto request = from_handle<MPI_Request>(handle);
    const py::gil_scoped_release release;
    paropt::wait_in_background(request, bell, interval);
  });
  m.def("wait_in_foreground", [](const py::int_& handle, double waited, double seconds) {
    const auto request = from_handle<MPI_Request>(handle);
    const py::gil_scoped_release release;
    paropt::wait_in_foreground(request, waited, seconds);
  });
}

MPI_Comm communicator(const py::int_& handle) {
  const auto comm = from_handle<MPI_Comm>(handle);
  if (comm == MPI_COMM_NULL) throw py::value_error("comm_handle must not be MPI_COMM_NULL");
  return comm;
}

bool find_operation(const char* name, paropt::Op* op) {
  constexpr const char* kNames[] = {"sum", "mean", "min", "max"};
  for (int i = 0; i < 4; ++i) {
    if (std::strcmp(name, kNames[i]) != 0) continue;
    *op = static_cast<paropt::Op>(i);
    return true;
  }
  return false;
}

paropt::Op operation(const std::string& name) {
  paropt::Op op;
  if (find_operation(name.c_str(), &op)) return op;
  throw py::value_error("op must be sum, mean, min or max, got '" + name + "'");
}

void set_isa(const std::string& name) {
  for (const paropt::Isa isa : paropt::kIsas) {
    if (name == paropt::isa_name(isa)) return paropt::set_isa(isa);
  }
  throw py::value_error("name must be baseline, avx2 or avx512, got '" + name + "'");
}

// A Python object that holds a shared_ptr.
template <class T>
py::capsule keeper(std::shared_ptr<T> owned) {
  auto kept = std::make_unique<std::shared_ptr<T>>(std::move(owned));
  return py::capsule(kept.release(),
                     [](void* kept) { delete static_cast<std::shared_ptr<T>*>(kept); });
}

// The Python function that long waits call: it may raise, and lets Python handle signals.
std::function<void()> looking(const py::object& look) {
  if (look.is_none()) return {};
  return [look] {
    const py::gil_scoped_acquire acquire;
    look();
  };
}

// ---- lanes -----------------------------------------------------------------------------------

// NumPy's type number of ml_dtypes.bfloat16, which is assigned at run time; see set_bfloat16.
int bfloat16_number = -1;

// The Dtype of an array, or -1 if no collective reduces it; big-endian numbers are not reduced.
int dtype_code(const py::array& array) {
  const py::dtype dtype = array.dtype();
  if (dtype.byteorder() != '=' && dtype.byteorder() != '|') return -1;
  const int number = dtype.num();
  if (number == bfloat16_number) return static_cast<int>(paropt::Dtype::bfloat16);
  switch (dtype.kind() << 8 | static_cast<int>(dtype.itemsize())) {
    case 'f' << 8 | 4:
      return static_cast<int>(paropt::Dtype::float32);
    case 'f' << 8 | 8:
      return static_cast<int>(paropt::Dtype::float64);
    case 'f' << 8 | 2:
      return static_cast<int>(paropt::Dtype::float16);
    case 'i' << 8 | 4:
      return static_cast<int>(paropt::Dtype::int32);
    case 'i' << 8 | 8:
      return static_cast<int>(paropt::Dtype::int64);
    default:
      return -1;
  }
}

bool is_plain(const py::array& array, bool writable) {
  constexpr int kLaid = py::array::c_style | py::detail::npy_api::NPY_ARRAY_ALIGNED_;
  return (array.flags() & kLaid) == kLaid && (!writable || array.writeable());
}

paropt::Algorithm algorithm_of(const std::string& name) {
  if (name == "ring") return paropt::Algorithm::ring;
  if (name == "recursive_doubling") return paropt::Algorithm::recursive_doubling;
  if (name == "shared") return paropt::Algorithm::shared;
  if (name == "hierarchical") return paropt::Algorithm::hierarchical;
  if (name == "hierarchical_narrow") return paropt::Algorithm::hierarchical_narrow;
  throw py::value_error(
      "algorithm must be ring, recursive_doubling, shared or hierarchical, got '" + name + "'");
}

// The checked arguments of one reduction.
struct Reduction {
  paropt::Algorithm algorithm;
  const void* in;
  void* out;
  std::size_t n;
  paropt::Dtype dtype;
  paropt::Op op;

  Reduction(const std::string& algorithm_name, const py::array& buffer, py::array& result,
            const std::string& op_name)
      : algorithm(algorithm_of(algorithm_name)), op(operation(op_name)) {
    const int code = dtype_code(buffer);
    if (code < 0 || dtype_code(result) != code) {
      throw py::type_error("buffer and out must have the same dtype, and one that can be reduced");
    }
    if (!is_plain(buffer, false) || !is_plain(result, true) || buffer.size() != result.size()) {
      throw py::value_error(
          "buffer and out must be contiguous, aligned and of the same size; out must be writable");
    }
    dtype = static_cast<paropt::Dtype>(code);
    in = buffer.data();
    out = result.mutable_data();
    n = static_cast<std::size_t>(buffer.size());
  }

  std::size_t run(paropt::Lane& lane) const {
    return lane.allreduce(algorithm, in, out, n, dtype, op);
  }
};

std::size_t lane_allreduce(paropt::Lane& lane, const std::string& algorithm,
                           const py::array& buffer, py::array result, const std::string& op) {
  const Reduction reduction(algorithm, buffer, result, op);
  py::gil_scoped_release release;
  return reduction.run(lane);
}

void raise_as(const char* name, const char* text, bool on_every_rank) {
  const py::object cls = py::module_::import("paropt_hpc.errors").attr(name);
  py::object error = cls(text);
  if (on_every_rank) error.attr("on_every_rank") = true;
  PyErr_SetObject(cls.ptr(), error.ptr());
}

// ---- fast paths ------------------------------------------------------------------------------
//
// Short collectives take less time than Python needs to check their arguments
// and to count their traffic. So four of them have a function that does both here, called without
// pybind11's dispatcher. For any unusual argument it does nothing and returns false; the caller
// then takes the general path, which also reports invalid arguments.

struct Volume {
  std::size_t sent;
  std::size_t received;
};

template <class Run>
void counted(paropt::Lane& lane, paropt::FastPath path, Volume volume, Run run) {
  paropt::SharedGroup& group = *lane.group();
  const auto start = paropt::Clock::now();
  const double waited = lane.waited();
  group.enter(static_cast<int>(path));
  run();
  group.leave();
  paropt::FastCalls& calls = lane.fast_calls[static_cast<int>(path)];
  calls.calls += 1;
  calls.sent += volume.sent;
  calls.received += volume.received;
  calls.seconds += paropt::seconds_since(start);
  calls.waited += lane.waited() - waited;
}

// Bytes that this rank sends and receives in a ring all-reduce: twice the buffer less two chunks.
Volume ring_volume(const paropt::Lane& lane, std::size_t n, std::size_t item_bytes) {
  const int rank = lane.rank();
  const int size = lane.size();
  const auto chunk = [&](int owner) {
    return n / size + (owner % size < static_cast<int>(n % size));
  };
  return {(2 * n - chunk(rank) - chunk(rank + 1)) * item_bytes,
          (2 * n - chunk(rank) - chunk(rank + size - 1)) * item_bytes};
}

bool on_one_node(const paropt::Lane& lane) { return lane.group()->size() == lane.size(); }

bool is_array(PyObject* object) { return py::isinstance<py::array>(object); }

// Find the dtype and operation of a reduction; return false if there is no kernel for them.
bool find_kernel(const py::array& buffer, PyObject* op_name, paropt::Dtype* dtype, paropt::Op* op) {
  const int code = dtype_code(buffer);
  if (code < 0 || !PyUnicode_Check(op_name)) return false;
  const char* const name = PyUnicode_AsUTF8(op_name);
  if (name == nullptr) PyErr_Clear();
  if (name == nullptr || !find_operation(name, op)) return false;
  *dtype = static_cast<paropt::Dtype>(code);
  const bool whole = *dtype == paropt::Dtype::int32 || *dtype == paropt::Dtype::int64;
  return !whole || *op != paropt::Op::mean;
}

// Whether `part` is as long as one rank's part of `whole`, and is that part itself or outside
// `whole`.
bool is_part(const paropt::Lane& lane, const py::array& part, const py::array& whole) {
  const auto ranks = static_cast<py::ssize_t>(lane.group()->size());
  if (whole.size() != ranks * part.size()) return false;
  const char* const from = static_cast<const char*>(part.data());
  const char* const begin = static_cast<const char*>(whole.data());
  const bool apart = from + part.nbytes() <= begin || begin + whole.nbytes() <= from;
  return apart || from == begin + lane.group()->rank() * part.nbytes();
}

bool fast_allreduce(paropt::Lane& lane, PyObject* const* arguments) {
  if (!is_array(arguments[0])) return false;
  py::array buffer = py::reinterpret_borrow<py::array>(arguments[0]);
  paropt::Dtype dtype;
  paropt::Op op;
  if (!find_kernel(buffer, arguments[1], &dtype, &op) || !is_plain(buffer, true)) return false;
  const auto n = static_cast<std::size_t>(buffer.size());
  const std::size_t item_bytes = paropt::item_bytes(dtype);
  const bool ring = arguments[2] == Py_True;
  if (ring ? item_bytes == 2 || lane.group()->failed()
           : !on_one_node(lane) || n * item_bytes > lane.short_bytes)
    return false;
  const auto algorithm = ring ? paropt::Algorithm::ring : paropt::Algorithm::shared;
  void* const data = buffer.mutable_data();
  py::gil_scoped_release release;
  counted(lane, paropt::FastPath::allreduce, ring_volume(lane, n, item_bytes),
          [&] { lane.allreduce(algorithm, data, data, n, dtype, op); });
  return true;
}

bool fast_allgather(paropt::Lane& lane, PyObject* const* arguments) {
  if (!on_one_node(lane) || !is_array(arguments[0]) || !is_array(arguments[1])) return false;
  const py::array own = py::reinterpret_borrow<py::array>(arguments[0]);
  py::array out = py::reinterpret_borrow<py::array>(arguments[1]);
  const bool numbers = std::strchr("biufc", own.dtype().kind()) || dtype_code(own) >= 0;
  if (!numbers || !is_plain(own, false) || !is_plain(out, true)) return false;
  if (!own.dtype().is(out.dtype()) || !is_part(lane, own, out)) return false;
  const auto bytes = static_cast<std::size_t>(own.nbytes());
  const std::size_t others = static_cast<std::size_t>(out.nbytes()) - bytes;
  const void* const from = own.data();
  void* const to = out.mutable_data();
  py::gil_scoped_release release;
  counted(lane, paropt::FastPath::allgather, {others, others},
          [&] { lane.gather(from, bytes, to); });
  return true;
}

bool fast_reduce_scatter(paropt::Lane& lane, PyObject* const* arguments) {
  if (!on_one_node(lane) || !is_array(arguments[0]) || !is_array(arguments[1])) return false;
  const py::array buffer = py::reinterpret_borrow<py::array>(arguments[0]);
  py::array out = py::reinterpret_borrow<py::array>(arguments[1]);
  paropt::Dtype dtype;
  paropt::Op op;
  if (!find_kernel(buffer, arguments[2], &dtype, &op) || !out.dtype().is(buffer.dtype())) {
    return false;
  }
  if (!is_part(lane, out, buffer)) return false;
  if (!is_plain(buffer, false) || !is_plain(out, true)) return false;
  if (static_cast<std::size_t>(buffer.nbytes()) > lane.short_bytes) return false;
  const auto n = static_cast<std::size_t>(out.size());
  const std::size_t others = static_cast<std::size_t>(buffer.nbytes() - out.nbytes());
  const void* const from = buffer.data();
  void* const to = out.mutable_data();
  py::gil_scoped_release release;
  counted(lane, paropt::FastPath::reduce_scatter, {others, others},
          [&] { lane.reduce_scatter(from, to, n, dtype, op); });
  return true;
}

bool can_mix(const py::array& in, const py::array& out) {
  const int code = dtype_code(in);
  if (code < 0 || code > static_cast<int>(paropt::Dtype::float64) || dtype_code(out) != code)
    return false;
  const auto distance = std::abs(reinterpret_cast<std::intptr_t>(in.data()) -
                                 reinterpret_cast<std::intptr_t>(out.data()));
  return is_plain(in, false) && is_plain(out, true) && in.size() == out.size() &&
         (distance == 0 || distance >= in.nbytes());
}

void lane_mix(paropt::Lane& lane, const py::array& in, py::array out,
              const paropt::Neighborhood& neighborhood, double timeout) {
  if (!can_mix(in, out)) throw py::value_error("buffer and out must be matching vectors of floats");
  const void* const from = in.data();
  void* const to = out.mutable_data();
  const auto n = static_cast<std::size_t>(in.size());
  const auto dtype = static_cast<paropt::Dtype>(dtype_code(in));
  py::gil_scoped_release release;
  lane.mix(from, to, n, dtype, neighborhood, timeout);
}

bool fast_mix(paropt::Lane& lane, PyObject* const* arguments) {
  if (!is_array(arguments[0]) || !is_array(arguments[1]) || lane.group()->failed()) return false;
  const auto in = py::reinterpret_borrow<py::array>(arguments[0]);
  const auto out = py::reinterpret_borrow<py::array>(arguments[1]);
  if (!can_mix(in, out)) return false;
  const auto& neighbors = py::handle(arguments[2]).cast<const paropt::Neighborhood&>();
  const auto timeout = py::handle(arguments[3]).cast<double>();
  const Volume volume{neighbors.targets.size() * in.nbytes(),
                      neighbors.sources.size() * in.nbytes()};
  counted(lane, paropt::FastPath::neighbor_exchange, volume,
          [&] { lane_mix(lane, in, out, neighbors, timeout); });
  return true;
}

template <bool (*kCall)(paropt::Lane&, PyObject* const*), Py_ssize_t kArguments>
PyObject* fast_call(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  if (count != kArguments) {
    PyErr_Format(PyExc_TypeError, "takes %zd arguments, got %zd", kArguments, count);
    return nullptr;
  }
  auto& lane = *static_cast<std::shared_ptr<paropt::Lane>*>(PyCapsule_GetPointer(self, nullptr));
  try {
    return PyBool_FromLong(kCall(*lane, arguments));
  } catch (const paropt::TimedOut& error) {
    raise_as("CollectiveTimeout", error.what(), false);
  } catch (const paropt::Mismatch& error) {
    raise_as("CollectiveMismatch", error.what(), true);
  } catch (py::error_already_set& error) {
    error.restore();
  } catch (const std::exception& error) {
    PyErr_SetString(PyExc_RuntimeError, error.what());
  }
  return nullptr;
}

template <bool (*kCall)(paropt::Lane&, PyObject* const*), Py_ssize_t kArguments>
PyMethodDef fast_method(const char* name, const char* text) {
  const auto call = reinterpret_cast<void*>(&fast_call<kCall, kArguments>);
  return {name, reinterpret_cast<PyCFunction>(call), METH_FASTCALL, text};
}

// In the order of FastPath.
PyMethodDef fast_methods[paropt::kFastPaths] = {
    fast_method<fast_allreduce, 3>("allreduce", "(buffer, op, ring): reduce in place."),
    fast_method<fast_allgather, 2>("allgather", "(buffer, out): gather from all ranks."),
    fast_method<fast_reduce_scatter, 3>("reduce_scatter", "(buffer, out, op): reduce own part."),
    fast_method<fast_mix, 4>("neighbor_exchange", "(buffer, out, neighborhood, timeout): mix."),
};

// The fast functions, bound to a lane that they keep alive.
py::tuple lane_fast_paths(std::shared_ptr<paropt::Lane> lane) {
  py::tuple functions(paropt::kFastPaths);
  for (int i = 0; i < paropt::kFastPaths; ++i) {
    functions[i] =
        py::reinterpret_steal<py::object>(PyCFunction_New(&fast_methods[i], keeper(lane).ptr()));
  }
  return functions;
}

// The traffic of each fast path since the last call, in the order of FastPath.
py::list lane_traffic(paropt::Lane& lane) {
  py::list counted;
  for (paropt::FastCalls& calls : lane.fast_calls) {
    counted.append(
        py::make_tuple(calls.calls, calls.sent, calls.received, calls.seconds, calls.waited));
    calls = {};
  }
  return counted;
}

void lane_reduce_scatter(paropt::Lane& lane, const py::array& buffer, py::array out,
                         const std::string& op_name) {
  const paropt::Op op = operation(op_name);
  const int code = dtype_code(buffer);
  lane.shared();
  if (code < 0 || dtype_code(out) != code || !is_part(lane, out, buffer) ||
      !is_plain(buffer, false) || !is_plain(out, true)) {
    throw py::value_error(
        "buffer must have a part of the size of out per rank, of a reducible dtype");
  }
  const void* const from = buffer.data();
  void* const to = out.mutable_data();
  const auto n = static_cast<std::size_t>(out.size());
  py::gil_scoped_release release;
  lane.reduce_scatter(from, to, n, static_cast<paropt::Dtype>(code), op);
}

std::shared_ptr<paropt::Job> progress_start(paropt::ProgressThread& thread,
                                            std::shared_ptr<paropt::Lane> lane,
                                            const std::string& algorithm, const py::array& buffer,
                                            py::array result, const std::string& op) {
  const Reduction reduction(algorithm, buffer, result, op);
  return thread.start([lane, reduction] { return reduction.run(*lane); });
}

std::size_t job_wait(paropt::Job& job, const py::object& look) {
  const std::function<void()> looks = looking(look);
  const py::gil_scoped_release release;
  return job.wait(looks);
}

void lane_gather(paropt::Lane& lane, const py::array& own, py::array out) {
  const auto bytes = static_cast<std::size_t>(own.nbytes());
  const auto ranks = static_cast<std::size_t>(lane.group() ? lane.group()->size() : 0);
  if (!is_plain(own, false) || !is_plain(out, true) ||
      static_cast<std::size_t>(out.nbytes()) != ranks * bytes) {
    throw py::value_error("own must be contiguous, and out must have one row of its size per rank");
  }
  const void* const from = own.data();
  void* const to = out.mutable_data();
  py::gil_scoped_release release;
  lane.gather(from, bytes, to);
}

py::list lane_share(paropt::Lane& lane, const py::array_t<std::uint8_t, py::array::c_style>& own) {
  std::vector<paropt::Shared> found;
  {
    const std::uint8_t* const from = own.data();
    const auto bytes = static_cast<std::size_t>(own.nbytes());
    py::gil_scoped_release release;
    found = lane.share(from, bytes);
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
    py::gil_scoped_release release;
    memory = group.allocate(n * static_cast<std::size_t>(dtype.itemsize()));
  }
  return py::array(dtype, {static_cast<py::ssize_t>(n)}, {dtype.itemsize()}, memory.get(),
                   keeper(memory));
}

void translate(std::exception_ptr thrown) {
  try {
    if (thrown) std::rethrow_exception(thrown);
  } catch (const paropt::TimedOut& error) {
    raise_as("CollectiveTimeout", error.what(), false);
  } catch (const paropt::Mismatch& error) {
    raise_as("CollectiveMismatch", error.what(), true);
  }
}

std::shared_ptr<paropt::Lane> make_lane(const py::int_& comm, const py::object& across,
                                        std::shared_ptr<paropt::SharedGroup> group,
                                        std::size_t segment_bytes, std::size_t max_count,
                                        double timeout, int leaders, std::string elsewhere,
                                        bool background, const py::object& look) {
  const MPI_Comm between = across.is_none() ? MPI_COMM_NULL : communicator(py::int_(across));
  return std::make_shared<paropt::Lane>(
      communicator(comm), between, std::move(group),
      paropt::LaneOptions{segment_bytes, max_count, timeout, leaders, std::move(elsewhere),
                          background, looking(look)});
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
      .def("fail", &SharedGroup::fail)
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
      .def(py::init(&make_lane), py::arg("comm_handle"), py::arg("across_handle"), py::arg("group"),
           py::arg("segment_bytes"), py::arg("max_count"), py::arg("timeout"), py::arg("leaders"),
           py::arg("elsewhere"), py::arg("background"), py::arg("look"))
      .def("allreduce", &lane_allreduce, py::arg("algorithm"), py::arg("buffer"), py::arg("out"),
           py::arg("op"), "Reduce `buffer` into `out`; return the bytes sent through MPI.")
      .def("gather", &lane_gather, py::arg("own"), py::arg("out"),
           "Gather the same number of bytes from each rank into the rows of `out`.")
      .def("share", &lane_share, py::arg("own"),
           "Return the bytes of every rank, read-only, in memory that the next call overwrites.")
      .def("reduce_scatter", &lane_reduce_scatter, py::arg("buffer"), py::arg("out"), py::arg("op"),
           "Reduce `buffer`, and write this rank's part to `out`.")
      .def("mix", &lane_mix, "Mix a buffer with those of the sources.")
      .def("fast_paths", &lane_fast_paths,
           "Functions for allreduce, allgather, reduce_scatter and neighbor_exchange; each "
           "returns False, with nothing done, for arguments that need the general path.")
      .def_readwrite("short_bytes", &Lane::short_bytes)
      .def("set_timeout", &Lane::set_timeout, py::arg("seconds"))
      .def("cancel", &Lane::cancel)
      .def("explain", &Lane::explain, py::arg("reason"))
      .def("memory", &Lane::memory)
      .def("waited", &Lane::waited)
      .def(
          "one_shot_bytes", [](const Lane& lane) { return lane.shared().one_shot_bytes(); },
          "Bytes of the longest vector that is reduced with one wait.")
      .def("take_traffic", &lane_traffic,
           "Calls, bytes sent, bytes received, seconds and seconds waited, per fast path.");
  py::class_<Job, std::shared_ptr<Job>>(m, "Job")
      .def("done", &Job::done)
      .def("failed", &Job::failed)
      .def("wait", &job_wait, py::arg("look"),
           "Wait until it is done; return the bytes sent through MPI.");
  py::class_<ProgressThread>(m, "ProgressThread")
      .def(py::init<>())
      .def("start", &progress_start, py::arg("lane"), py::arg("algorithm"), py::arg("buffer"),
           py::arg("out"), py::arg("op"))
      .def("stop", &ProgressThread::stop, py::call_guard<py::gil_scoped_release>());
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
  m.def("isa", [] { return paropt::isa_name(paropt::isa()); });
  m.def("set_isa", &set_isa, py::arg("name"), "Choose an instruction set; meant for tests.");
  py::register_exception_translator(&translate);
  bind_groups(m);
  bind_lanes(m);
  bind_link_wait(m);
  bind_neighborhood(m);
}
