// GPUs, their memory, streams, events and copies.
#pragma once

#include <tuple>

#include "bindings/cuda/context.hpp"

namespace paropt::bindings {

// Pinned host memory, as a Python buffer of bytes that is freed with its last user. Allocating and
// freeing may wait for the GPU.
class PinnedMemory {
 public:
  explicit PinnedMemory(std::size_t bytes) : bytes_(bytes) {
    const py::gil_scoped_release release;
    device_ = current_device();
    memory_ = allocate_pinned(bytes > 0 ? bytes : 1);
  }
  ~PinnedMemory() {
    try {
      const OnDevice on(device_);
      deallocate_pinned(memory_);
    } catch (const std::runtime_error&) {  // at exit the runtime may be gone already
    }
  }
  PinnedMemory(const PinnedMemory&) = delete;
  PinnedMemory& operator=(const PinnedMemory&) = delete;

  py::buffer_info buffer() {
    return {static_cast<std::uint8_t*>(memory_), static_cast<py::ssize_t>(bytes_)};
  }

 private:
  int device_;  // whose context owns the memory
  std::size_t bytes_;
  void* memory_;
};

// A stream that does not wait for the default stream.
class Stream {
 public:
  explicit Stream(int number) : device(number) {
    const py::gil_scoped_release release;
    handle = create_stream(device);
  }
  ~Stream() {
    try {
      const OnDevice on(device);
      destroy_stream(handle);
    } catch (const std::runtime_error&) {  // at exit the runtime may be gone already
    }
  }
  Stream(const Stream&) = delete;
  Stream& operator=(const Stream&) = delete;

  Address address() const { return reinterpret_cast<Address>(handle); }

  // Let it wait for the work that is now on the arrays' streams, and in the open step.
  void follow_arrays(const std::vector<Span>& arrays) const {
    const Call call(arrays, Needs::kPlain);
    const OnDevice on(device);
    call.gpu.order(address(), call.gpu.stream);
    for (const Address other : call.others) call.gpu.order(address(), other);
  }

  // The other way round.
  void precede_arrays(const std::vector<Span>& arrays, const Event* event) const {
    const Call call(arrays, Needs::kPlain);
    const OnDevice on(device);
    std::vector<Address> streams = call.others;
    streams.push_back(call.gpu.stream);
    for (const Address one : streams) {
      event ? follow(as_stream(one), event->handle) : call.gpu.order(one, address());
    }
    call.gpu.note_work();
  }

  const int device;
  void* handle;
};

inline std::unique_ptr<Event> new_event(int device) {
  const OnDevice on(device);
  return std::make_unique<Event>(device, false);
}

// Without `waits`, memory of the host must be pinned.
inline void copy_span(const Span& source, const Span& target, bool waits) {
  require(source.bytes() == target.bytes(), "a copy needs a target of the size of its source");
  if (source.size == 0) return;
  Call call({source, target}, waits ? Needs::kWaits : Needs::kPlain);
  call([&](auto stream) { begin_copy(target.data, source.data, source.bytes(), stream); });
  if (waits && (call.gpu.is_open() || call.others.empty())) call.gpu.wait();
}

// Copy a short array to one of the host, which has the values after the next wait.
inline void read_span(const Span& source, py::array out) {
  require(source.bytes() == std::size_t(out.nbytes()), "an answer needs the size of its source");
  if (source.size == 0) return;
  Call call({source}, Needs::kAnswers);
  void* const place = call.gpu.answer(std::move(out));
  call([&](auto stream) { begin_copy(place, source.data, source.bytes(), stream); });
}

inline void fill_span(const Span& array, int byte) {
  if (array.size == 0) return;
  Call({array}, Needs::kPlain)([&](auto stream) { fill(array.data, byte, array.bytes(), stream); });
}

inline void wait_for(const std::vector<Span>& arrays) {
  Call call(arrays, Needs::kAnswers);
  call([](auto) {});
  if (call.gpu.is_open()) call.gpu.wait();
}

inline void bind_memory(py::module_& m) {
  using py::arg;
  const auto unlocked = py::call_guard<py::gil_scoped_release>();
  m.def("device_count", &device_count, unlocked);
  m.def("why_no_device", &why_no_device, unlocked);
  m.def(
      "device_info",
      [](int device) {
        const DeviceInfo info = device_info(device);
        return std::tuple(info.name, info.major, info.minor, info.bytes, info.uuid);
      },
      unlocked);
  m.def("current_device", &current_device, unlocked);
  m.def("set_device", &set_device, unlocked);
  m.def("restore_device", &restore_device, unlocked);
  m.def("device_of", [](Address at) { return device_of(reinterpret_cast<void*>(at)); }, unlocked);
  m.def("free_bytes", [](int device) {
    const OnDevice on(device);
    return free_bytes();
  });
  m.def("allocate", [](std::size_t bytes, int device) {
    const OnDevice on(device);
    return reinterpret_cast<Address>(allocate(bytes));
  });
  m.def("deallocate", [](Address at) { deallocate(reinterpret_cast<void*>(at)); }, unlocked);
  py::class_<PinnedMemory>(m, "PinnedMemory", py::module_local(), py::buffer_protocol())
      .def(py::init<std::size_t>())
      .def_buffer(&PinnedMemory::buffer);
  py::class_<Event>(m, "Event", py::module_local())
      .def(py::init(&new_event))
      .def("record",
           [](const Event& event, Address stream) {
             const OnDevice on(event.device);
             record(event.handle, as_stream(stream));
           })
      .def("has_happened",
           [](const Event& event) {
             const OnDevice on(event.device);
             return has_happened(event.handle);
           })
      .def("wait", [](const Event& event) {
        const OnDevice on(event.device);
        await_event(event.handle);
      });
  py::class_<Stream>(m, "Stream", py::module_local())
      .def(py::init<int>())
      .def_property_readonly("handle", &Stream::address)
      .def("follow", &Stream::follow_arrays)
      .def("precede", &Stream::precede_arrays, arg("arrays"), arg("event") = py::none())
      .def("copy",
           [](const Stream& stream, Address to, Address from, std::size_t bytes) {
             const OnDevice on(stream.device);
             if (bytes == 0) return;
             begin_copy(reinterpret_cast<void*>(to), reinterpret_cast<void*>(from), bytes,
                        stream.handle);
           })
      .def("wait", [](const Stream& one) {
        const OnDevice on(one.device);
        synchronize(one.handle);
      });
  m.def("describe", &describe);
  m.def("copy", &copy_span, arg("source"), arg("target"), arg("waits") = false);
  m.def("read", &read_span);
  m.def("fill", &fill_span);
  m.def("wait", &wait_for);
  m.def("refuse_capture", [](const Span& near) {
    const Context& gpu = Call::context_of({near});
    const OnDevice on(gpu.device);
    refuse_capture(gpu.queue());
  });
}

}  // namespace paropt::bindings
