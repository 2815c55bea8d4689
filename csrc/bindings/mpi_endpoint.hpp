// The native side of one communicator: its lanes, its open requests and its counters.
#pragma once

#include <pybind11/stl.h>

#include <list>
#include <optional>

#include "bindings/mpi_arguments.hpp"
#include "collectives/requests/messages.hpp"
#include "collectives/requests/queue.hpp"
#include "collectives/sparse/ragged.hpp"
#include "collectives/tolerance/tolerance.hpp"
#include "collectives/transport/gpu_context.hpp"

namespace paropt::bindings {
namespace {

// The first of paropt_hpc.comm.core.native_endpoint.OPERATIONS.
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
  iallreduce,
  allgather_bytes,
  alltoall_bytes,
  neighbor_exchange_bytes,
  send,
  recv,
  swap
};
constexpr int kOperations = static_cast<int>(Operation::swap) + 1;

struct Volume {
  std::uint64_t sent = 0;
  std::uint64_t received = 0;
};

struct Traffic {
  std::uint64_t calls = 0;
  Volume volume;
  double seconds = 0;
  double waited = 0;

  // Count the bytes of the messages, or the `least` that the operation needs if that is more.
  void add(Volume of_messages, Volume least = {}) {
    volume.sent += std::max(least.sent, of_messages.sent);
    volume.received += std::max(least.received, of_messages.received);
  }
};

// A request with the arrays that it uses, which must outlive it even if the program drops them.
struct Held {
  std::shared_ptr<Request> request;
  std::array<py::object, 2> arrays;
};

// Each method takes the same work per request however many there are, except has_open_messages().
// All need the GIL, and release arrays outside the lock, since that may run Python code. They call
// MPI with neither: inside it, another thread may be running a callback that needs the GIL.
class HeldRequests {
 public:
  using Place = std::list<Held>::iterator;

  ~HeldRequests() {
    dropped_.remove_if([](const Held& held) { return held.request->has_released_buffers(); });
    if (!dropped_.empty()) new std::list<Held>(std::move(dropped_));  // MPI may use them for ever
  }

  Place add(Held held) {
    const std::lock_guard lock(mutex_);
    return known_.insert(known_.end(), std::move(held));
  }

  // The program no longer knows this request.
  void drop(Place place) {
    std::list<Held> released;
    const std::lock_guard lock(mutex_);
    std::list<Held>& next = place->request->has_released_buffers() ? released : dropped_;
    next.splice(next.end(), known_, place);
    dropped_count_ = dropped_.size();
  }

  // Release the dropped requests that have ended, in turn, until two have not.
  void release_ended() {
    for (std::size_t open = 0; open < std::min<std::size_t>(2, dropped_count_);) {
      open += !release_oldest();
    }
  }

  bool has_open_messages() {
    std::vector<std::shared_ptr<Request>> all;
    {
      const std::lock_guard lock(mutex_);
      for (const auto* list : {&known_, &dropped_}) {
        for (const Held& held : *list) all.push_back(held.request);
      }
    }
    return std::count_if(all.begin(), all.end(),
                         [](const auto& one) { return is_open_message(*one); });
  }

 private:
  static bool is_open_message(Request& request) {
    auto* const messages = dynamic_cast<Messages*>(&request);
    if (int finalized = 0; messages && !messages->has_ended()) {
      const WithoutGil release;
      MPI_Finalized(&finalized);
      if (!finalized) messages->test();
    }
    return messages && !messages->has_released_buffers();
  }

  // If the oldest dropped request has not ended, it becomes the newest.
  bool release_oldest() {
    std::list<Held> released;
    std::unique_lock lock(mutex_);
    if (dropped_.empty()) return false;
    const std::shared_ptr<Request> tested = dropped_.front().request;
    lock.unlock();
    is_open_message(*tested);
    lock.lock();
    if (dropped_.empty()) return false;
    std::list<Held>& next = dropped_.front().request->has_released_buffers() ? released : dropped_;
    next.splice(next.end(), dropped_, dropped_.begin());
    dropped_count_ = dropped_.size();
    return !released.empty();
  }

  std::mutex mutex_;
  std::list<Held> known_, dropped_;
  std::atomic<std::size_t> dropped_count_{0};  // for calls without any, which take no lock
};

// What a paropt_hpc.comm.core.native_endpoint.Hooks has.
struct Hooks {
  explicit Hooks(const py::object& given)
      : owner(given.attr("owner")),
        as_array(given.attr("as_array")),
        warn(given.attr("warn")),
        request(given.attr("request")),
        receive_request(given.attr("receive_request")),
        mpi_ops(given.attr("mpi_ops").cast<std::vector<py::object>>()),
        tags(given.attr("tags").cast<std::pair<int, int>>()),
        swap_tag(given.attr("swap_tag").cast<int>()),
        unused_tag(given.attr("unused_tag").cast<int>()) {}

  py::object owner, as_array, warn, request, receive_request;
  std::vector<py::object> mpi_ops;
  std::pair<int, int> tags;
  int swap_tag, unused_tag;
};

bool allows_threads() {
  const WithoutGil release;
  int level = 0;
  MPI_CHECK(MPI_Query_thread(&level));
  return level == MPI_THREAD_MULTIPLE;
}

// Whether this thread has initialized MPI. Every thread may ask, but none needs to once it is
// known.
bool is_main_thread() {
  static std::atomic<std::thread::id> known{};
  if (int is_main = 0; known.load() == std::thread::id()) {
    MPI_CHECK(MPI_Is_thread_main(&is_main));
    if (is_main) known = std::this_thread::get_id();
  }
  return known.load() == std::this_thread::get_id();
}

// Blocking collectives use `lane`, and iallreduce the `background` one, so that they overtake it.
// PyTorch lets a blocking call meet an asynchronous one, so those are queued on `lane`.
struct Endpoint {
  Endpoint(std::shared_ptr<Lane> first, std::shared_ptr<Lane> second,
           std::shared_ptr<WaitTable> shown, const py::object& given)
      : lane(std::move(first)),
        background(std::move(second)),
        board(std::move(shown)),
        hooks(given) {
    Waiting& waiting = lane->waiting();
    waiting.probed = lane->channel().comm, waiting.unused_tag = hooks.unused_tag;
    waiting.heartbeat = board->heartbeat(false), waiting.look = &look_from_lane;
    for_requests = waiting;
    WithoutGil(), probed_by_polls();  // finds the main thread
  }
  ~Endpoint() { static_cast<WaitPolicy&>(lane->waiting()) = {}; }

  // Without the GIL, from a long wait: let Python handle signals, and look for ranks that failed.
  void look(const std::string& fault) const {
    if (failure_tag && !has_failure(*failure_tag)) return WaitTable::beat_everywhere();
    const struct WithGil {
      PyGILState_STATE state = parked_at_exit(PyGILState_Ensure);
      ~WithGil() { PyGILState_Release(state); }
    } held;
    const py::object owner = hooks.owner();
    PyObject* const result = parked_at_exit(
        [&] { return PyObject_CallMethod(owner.ptr(), "look", "s", fault.c_str()); });
    if (result == nullptr) throw py::error_already_set();
    Py_DECREF(result);
  }

  // Whether this rank has given the communicator up, or another one has sent word that it has.
  bool has_failure(int tag) const {
    if (lane->failed) return true;
    int found = 0;
    const InGpuContext context;
    MPI_CHECK(MPI_Iprobe(MPI_ANY_SOURCE, tag, lane->channel().comm, &found, MPI_STATUS_IGNORE));
    return found != 0;
  }

  std::string missing(const Lane& any, std::uint64_t call) const {
    const Waiting& waiting = any.waiting();
    return board->missing({waiting.peer, call, waiting.timeout, &any == background.get()});
  }

  // Run the collective with this number; a timeout names the missing ranks.
  template <class Work>
  void run(Lane& any, const char* name, std::uint64_t call, Work&& work) const {
    try {
      any.guarded(work);
    } catch (const TimedOut&) {
      char within[64];
      std::snprintf(within, sizeof within, " did not end within %.1f s; ", any.waiting().timeout);
      throw TimedOut(name + (within + missing(any, call)) +
                     "; raise PAROPT_TIMEOUT if they are only slow");
    }
  }

  WaitPolicy of_thread(bool in_background) const {
    WaitPolicy manner{kSpinsSharedCores, kAwakeInBackground, MPI_COMM_NULL, hooks.unused_tag};
    if (has_threads) manner.probed = lane->channel().comm;
    manner.heartbeat = board->heartbeat(in_background);
    return manner;
  }

  MPI_Comm probed_by_polls() const {
    return has_threads || is_main_thread() ? lane->channel().comm : MPI_COMM_NULL;
  }

  Traffic& traffic_of(Operation operation) { return traffic[static_cast<int>(operation)]; }

  std::shared_ptr<Lane> lane, background;
  std::shared_ptr<WaitTable> board;
  Hooks hooks;
  bool has_threads = allows_threads();
  // If set, a wait enters Python only after a failure, so no signal handler runs amid a collective.
  std::optional<int> failure_tag;
  std::atomic<std::thread::id> runner{};  // the thread that is in a blocking collective
  std::function<void()> look_from_lane = [this] { look(missing(*lane, board->calls())); };
  Waiting for_requests;  // each of their waits takes a copy, since any thread may wait
  std::atomic<double> background_timeout{0};  // without Communicator.patience
  Traffic traffic[kOperations] = {};
  LaneTransport frames{*lane};
  SparseWorkspace sparse_workspace = {};
  Ragged ragged{*lane, frames};
  tolerance::Workspace rounding;
  tolerance::Workspace background_rounding;
  HeldRequests requests;
  // Last, since their jobs use all the others.
  Queue queue{lane->waiting(), of_thread(false)};
  Queue background_queue{background->waiting(), of_thread(true)};
};

py::object ours(const char* name) { return py::module_::import("paropt_hpc.errors").attr(name); }

void raise_as(py::handle cls, const char* text, const char* mark = nullptr) {
  py::object error = cls(text);
  if (mark) error.attr(mark) = true;
  PyErr_SetObject(cls.ptr(), error.ptr());
}

// Set Python's exception for those of errors.hpp and an MpiError; throw any other again.
void translate(std::exception_ptr thrown) {
  try {
    if (thrown) std::rethrow_exception(thrown);
  } catch (const TimedOut& error) {
    raise_as(ours("CollectiveTimeout"), error.what());
  } catch (const Mismatch& error) {
    raise_as(ours("CollectiveMismatch"), error.what(), "on_every_rank");
  } catch (const Damaged& error) {
    raise_as(ours("MessageError"), error.what(), "on_every_rank");
  } catch (const ArgumentsDiffer& error) {
    raise_as(PyExc_ValueError, error.what(), "on_every_rank");
  } catch (const InStep& error) {
    raise_as(PyExc_RuntimeError, error.what(), "_in_step");
  } catch (const MpiError& error) {
    const py::object cls = py::module_::import("mpi4py.MPI").attr("Exception");
    PyErr_SetObject(cls.ptr(), cls(error.code).ptr());
  }
}

// Turn the current exception into Python's, and show it to the communicator with the arguments of
// the call. Returns null.
PyObject* report(const Endpoint& endpoint, bool is_fatal,
                 const std::vector<py::handle>& arguments) {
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
    endpoint.hooks.owner().attr("note_native_error")(error.value(), is_fatal, arguments);
    error.restore();
  } catch (py::error_already_set& another) {
    another.restore();
  }
  return nullptr;
}

}  // namespace
}  // namespace paropt::bindings
