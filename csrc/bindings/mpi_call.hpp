// What all native entries share: their arguments, and how they run or start an operation.
//
// Short collectives take less time than Python needs to check their arguments and to count their
// traffic. So an entry does both, and is called without pybind11's dispatcher. For any unusual
// argument it does nothing and returns None. Python then reports it, or converts it and calls an
// entry that does not count, so that ranks may take either way in the same call.
#pragma once

#include "bindings/mpi_request.hpp"

namespace paropt::bindings {
namespace {

struct Entries {
  std::shared_ptr<Endpoint> endpoint;
  bool counts;  // whether calls are counted, and announced to the ranks of the node
  bool defers;  // whether the dense collectives are only started, and return a request
};

// Null if nothing was done.
using Result = py::object;

struct Description {
  Operation operation;
  const char* name;            // in the text of a timeout
  Volume least = {};           // see Traffic::add
  bool stays_in_node = false;  // if there is only one, it sends no message
};

template <class Work>
class CollectiveJob final : public Job {
 public:
  CollectiveJob(const Endpoint& endpoint, Lane& lane, const char* name, Work work)
      : endpoint_(endpoint), lane_(lane), name_(name), work_(std::move(work)) {}

  std::string fault() const override { return endpoint_.missing(lane_, call_); }

 private:
  void run() override {
    if (const double usual = endpoint_.background_timeout; &lane_ == endpoint_.background.get()) {
      lane_.waiting().timeout = usual > 0 && patience_ > 0 ? usual + patience_ : usual;
    }
    endpoint_.run(lane_, name_, call_, [this] { work_(lane_); });
  }

  const Endpoint& endpoint_;
  Lane& lane_;
  const char* name_;
  Work work_;
  std::uint64_t call_ = endpoint_.board->calls();
  double patience_ = endpoint_.for_requests.timeout - endpoint_.background_timeout;
};

// Marks this thread as the one in a blocking collective; Python raises if another one is.
class Turn {
 public:
  explicit Turn(Endpoint& endpoint) : endpoint_(endpoint) {
    const std::thread::id own = std::this_thread::get_id();
    if (!endpoint.runner.compare_exchange_strong(before_, own) && before_ != own) {
      endpoint.hooks.owner().attr("refuse_thread")();
    }
  }
  ~Turn() { endpoint_.runner.store(before_, std::memory_order_release); }

 private:
  Endpoint& endpoint_;
  std::thread::id before_;
};

class Call {
 public:
  Call(Entries& entries, PyObject* const* arguments)
      : entries_(entries),
        endpoint_(*entries.endpoint),
        arguments_(arguments),
        lane_(*endpoint_.lane),
        rank_(lane_.rank()),
        size_(lane_.size()) {}

 protected:
  // A request keeps the last two results.
  Array array(int index, bool writable) {
    py::object given = py::reinterpret_borrow<py::object>(arguments_[index]);
    try {
      if (!py::isinstance<py::array>(given)) given = endpoint_.hooks.as_array(given);
    } catch (const py::error_already_set& error) {
      if (!error.matches(PyExc_Exception)) throw;
    }
    return Array(arrays_[static_cast<bool>(arrays_[0])] = std::move(given), writable);
  }

  // -1 if it is no rank.
  int rank_at(int index) const {
    const auto rank = below(size_, arguments_[index]);
    return rank ? static_cast<int>(*rank) : -1;
  }

  // Run work(lane), which may still change the description.
  template <class Work>
  Result run(const Description& call, Work&& work) {
    WaitTable& board = *endpoint_.board;
    std::optional<Turn> turn;
    if (size_ > 1) turn.emplace(endpoint_);
    counted(call, lane_.waiting(), [&] {
      if (entries_.counts) board.enter(static_cast<int>(call.operation));
      endpoint_.run(lane_, call.name, board.calls(), [&] { work(lane_); });
      if (entries_.counts) board.leave();
    });
    return py::bool_(true);
  }

  // Queue work(lane), which must refer to no Python object and no local variable.
  template <class Work>
  Result start(Lane& lane, const Description& call, Work work) {
    if (!endpoint_.has_threads && !(call.stays_in_node && lane.on_one_node())) return {};
    if (entries_.counts) {
      endpoint_.board->enter(static_cast<int>(call.operation)), endpoint_.board->leave();
    }
    auto job = std::make_shared<CollectiveJob<Work>>(endpoint_, lane, call.name, std::move(work));
    (&lane == &lane_ ? endpoint_.queue : endpoint_.background_queue).start(job);
    return request(endpoint_.hooks.request, std::move(job),
                   {count_call(call.operation), &lane, call.least});
  }

  template <class Work>
  Result run_or_start(const Description& call, Work work) {
    return entries_.defers ? start(lane_, call, std::move(work)) : run(call, work);
  }

  Result request(py::handle type, std::shared_ptr<Request> started, Purpose purpose) {
    return wrapped(type, entries_.endpoint, {std::move(started), std::move(arrays_)}, purpose);
  }

  // Null if Python counts.
  Traffic* count_call(Operation operation) {
    if (!entries_.counts) return nullptr;
    Traffic& traffic = endpoint_.traffic_of(operation);
    traffic.calls += 1;
    return &traffic;
  }

  // Call work() without the GIL.
  template <class Work>
  void counted(const Description& call, const Waiting& waiting, Work work) {
    const Counts &now = counts(), before = now;
    const double waited = waiting.seconds;
    const auto start = Clock::now();
    {
      const WithoutGil release;
      work();
    }
    if (Traffic* const traffic = count_call(call.operation)) {
      traffic->add({now.sent - before.sent, now.received - before.received}, call.least);
      traffic->seconds += seconds_since(start);
      traffic->waited += waiting.seconds - waited;
    }
  }

  Entries& entries_;
  Endpoint& endpoint_;
  PyObject* const* arguments_;
  Lane& lane_;
  int rank_;
  int size_;
  std::array<py::object, 2> arrays_;
};

template <class Kind>
Result invoke(Result (Kind::*method)(), Entries& entries, PyObject* const* arguments) {
  return (Kind(entries, arguments).*method)();
}

template <auto kMethod, Py_ssize_t kArguments>
PyObject* enter(PyObject* self, PyObject* const* arguments, Py_ssize_t count) {
  if (count != kArguments) {
    return PyErr_Format(PyExc_TypeError, "takes %zd arguments, got %zd", kArguments, count);
  }
  Entries& entries = **static_cast<std::shared_ptr<Entries>*>(PyCapsule_GetPointer(self, nullptr));
  const Lane& lane = *entries.endpoint->lane;
  try {
    if (!lane.failed) {
      if (Result result = bindings::invoke(kMethod, entries, arguments)) {
        entries.endpoint->requests.release_ended();
        return result.release().ptr();
      }
    }
    if (entries.counts) Py_RETURN_NONE;
    throw InStep("the communicator has failed, or an argument is not an integer");
  } catch (const std::exception&) {
    return report(*entries.endpoint, lane.failed, {arguments, arguments + count});
  }
}

template <auto kMethod, Py_ssize_t kArguments>
PyMethodDef entry(const char* name, const char* signature) {
  const auto call = reinterpret_cast<void*>(&enter<kMethod, kArguments>);
  return {name, reinterpret_cast<PyCFunction>(call), METH_FASTCALL, signature};
}

}  // namespace
}  // namespace paropt::bindings
