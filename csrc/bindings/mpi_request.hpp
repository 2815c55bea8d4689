// The Python type of a request. It is written against Python's C API, because pybind11 takes longer
// to make an object and call a method than MPI takes for a short message.
#pragma once

#include "bindings/mpi_endpoint.hpp"

namespace paropt::bindings {
namespace {

// What a request is for, and how its end is counted.
struct Purpose {
  Traffic* traffic;      // null if Python counts
  Lane* lane = nullptr;  // of a Job; null for Messages
  Volume least = {};
};

struct Handle {
  std::shared_ptr<Endpoint> endpoint;
  py::object owner;  // a wait needs it, although the program may have dropped the communicator
  HeldRequests::Place place;
  Purpose purpose;
  bool is_settled = false;

  ~Handle() { endpoint->requests.drop(place); }

  Request& request() const { return *place->request; }
  Messages& messages() const { return dynamic_cast<Messages&>(request()); }

  Volume of_messages() const {
    if (!purpose.lane || !request().has_ended()) return {};
    const Job& job = static_cast<Job&>(request());
    return {job.sent, job.received};
  }

  // After the end: raise its error, or else count it and release its arrays.
  void settle() {
    if (const std::exception_ptr error = request().error()) std::rethrow_exception(error);
    if (std::exchange(is_settled, true)) return;
    if (purpose.traffic) purpose.traffic->add(of_messages(), purpose.least);
    place->arrays = {};
  }

  void wait(bool in_background) {
    if (request().has_ended()) return settle();
    Waiting waiting = endpoint->for_requests;
    if (in_background) waiting.spins = 0, waiting.awake = kAwakeInBackground;
    const std::function<void()> look = [this] { endpoint->look(request().fault()); };
    waiting.look = &look, waiting.seconds = 0;
    const Clock::time_point start = Clock::now();
    {
      const WithoutGil release;
      request().wait(waiting);
    }
    const double seconds = seconds_since(start);
    endpoint->for_requests.alone = waiting.alone, endpoint->for_requests.seconds += seconds;
    if (purpose.traffic) purpose.traffic->seconds += seconds, purpose.traffic->waited += seconds;
    settle();
  }

  bool done() {
    if (!request().has_ended()) {
      const WithoutGil release;
      if (!request().poll(endpoint->probed_by_polls())) return false;
    }
    if (!purpose.lane) settle();
    return true;
  }
};

struct RequestObject {
  PyObject base;
  Handle handle;
};

Handle& handle_of(PyObject* self) { return reinterpret_cast<RequestObject*>(self)->handle; }

// An object of `type`, which is a subclass of that of request_type().
py::object wrapped(py::handle type, const std::shared_ptr<Endpoint>& endpoint, Held held,
                   Purpose purpose) {
  const HeldRequests::Place place = endpoint->requests.add(std::move(held));
  PyObject* const owner = PyObject_CallNoArgs(endpoint->hooks.owner.ptr());
  PyObject* const self = PyType_GenericAlloc(reinterpret_cast<PyTypeObject*>(type.ptr()), 0);
  if (self == nullptr) throw py::error_already_set();
  new (&handle_of(self)) Handle{endpoint, py::reinterpret_steal<py::object>(owner), place, purpose};
  return py::reinterpret_steal<py::object>(self);
}

void destroy_request(PyObject* self) {
  PyTypeObject* const type = Py_TYPE(self);
  handle_of(self).~Handle();
  type->tp_free(self);
  Py_DECREF(type);
}

template <py::object (*kMethod)(Handle&, PyObject*)>
PyObject* request_method(PyObject* self, PyObject* argument) {
  Handle& handle = handle_of(self);
  const Lane* const lane = handle.purpose.lane;
  try {
    return kMethod(handle, argument).release().ptr();
  } catch (py::error_already_set& error) {
    // PyTorch's collectives go on after Ctrl-C, as those of its other backends do.
    if (lane == handle.endpoint->lane.get()) return error.restore(), nullptr;
    return report(*handle.endpoint, false, {});
  } catch (const std::exception&) {
    return report(*handle.endpoint, lane && lane->failed, {});
  }
}

template <bool kInBackground>
py::object request_wait(Handle& handle, PyObject*) {
  handle.wait(kInBackground);
  handle.endpoint->requests.release_ended();
  return py::none();
}

py::object request_done(Handle& handle, PyObject*) { return py::bool_(handle.done()); }

// Unlike done(), it advances nothing.
py::object request_has_succeeded(Handle& handle, PyObject*) {
  if (handle.request().has_ended() && !handle.request().error()) handle.settle();
  return py::bool_(handle.is_settled);
}

py::object request_advance(Handle& handle, PyObject*) {
  const bool ended = (WithoutGil(), handle.messages().advance());
  return py::bool_(ended);
}

py::object request_advance_until(Handle& handle, PyObject* arguments) {
  const auto [bell, interval] = py::handle(arguments).cast<std::pair<Doorbell*, double>>();
  (WithoutGil(), handle.messages().advance_until(*bell, interval));
  return py::none();
}

PyObject* request_source(PyObject* self, void*) {
  const Handle& handle = handle_of(self);
  if (handle.purpose.lane || !handle.request().has_ended()) Py_RETURN_NONE;
  return PyLong_FromLong(handle.messages().only().peer());
}

PyObject* request_volume(PyObject* self, void*) {
  Traffic own;
  own.add(handle_of(self).of_messages(), handle_of(self).purpose.least);
  return Py_BuildValue("nn", own.volume.sent, own.volume.received);
}

py::object request_type() {
  static PyMethodDef methods[] = {
      {"wait", request_method<request_wait<false>>, METH_NOARGS, "Wait until it is finished."},
      {"done", request_method<request_done>, METH_NOARGS, "Return whether it is finished."},
      {"_wait_in_background", request_method<request_wait<true>>, METH_NOARGS, nullptr},
      {"_has_succeeded", request_method<request_has_succeeded>, METH_NOARGS, nullptr},
      {"_advance", request_method<request_advance>, METH_NOARGS, nullptr},
      {"_advance_until", request_method<request_advance_until>, METH_VARARGS, nullptr},
      {}};
  static PyGetSetDef attributes[] = {{"source", request_source, nullptr, nullptr, nullptr},
                                     {"_volume", request_volume, nullptr, nullptr, nullptr},
                                     {}};
  static PyType_Slot slots[] = {{Py_tp_dealloc, reinterpret_cast<void*>(destroy_request)},
                                {Py_tp_methods, methods},
                                {Py_tp_getset, attributes},
                                {}};
  static PyType_Spec spec = {"paropt_hpc._mpi.Request", sizeof(RequestObject), 0,
                             Py_TPFLAGS_BASETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION, slots};
  return py::reinterpret_steal<py::object>(PyType_FromSpec(&spec));
}

}  // namespace
}  // namespace paropt::bindings
