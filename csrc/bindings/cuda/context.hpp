// The owner of a GPU, a stream, a workspace, tables and a pinned status block, and of the waits.
//
// A thread has a context for each stream that it uses. While one is entered, a *step* is open: all
// calls of that thread on its GPU run on its stream, and their answers arrive at its next wait.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstring>
#include <memory>
#include <utility>
#include <vector>

#include "bindings/cuda/span.hpp"
#include "cuda/capture.hpp"
#include "cuda/device.hpp"
#include "cuda/pinned_slot.hpp"

struct CUstream_st;

namespace paropt::bindings {

inline CUstream_st* as_stream(Address handle) { return reinterpret_cast<CUstream_st*>(handle); }

// While it exists, the GIL is released and this GPU is the current one. Any call of CUDA may wait
// for a callback that needs the GIL.
class OnDevice {
 public:
  explicit OnDevice(int device) : device_(device) {}

 private:
  py::gil_scoped_release release_;
  CurrentDevice device_;
};

// It is made and used on its GPU, and without the GIL.
class Event {
 public:
  Event(int number, bool is_timed) : device(number), handle(create_event(is_timed)) {}
  Event(const Event&) = delete;
  Event& operator=(const Event&) = delete;
  ~Event() {
    try {
      const OnDevice on(device);
      destroy_event(handle);
    } catch (const std::runtime_error&) {  // at exit the runtime may be gone already
    }
  }

  const int device;
  void* const handle;
};

// Memory that a Python object owns. Each call needs the GIL.
struct Block {
  py::object owner;
  Span span;

  // Replace it by so many bytes from a function of `device`, after the old ones are freed.
  template <class... A>
  void renew(const char* make, std::size_t bytes, A... arguments) {
    *this = {};
    owner = Python::get().device.attr(make)(bytes, "u1", arguments...);
    span = owner.cast<Span>();
  }
};

// Splits the GPU's time in steps by events, which it reads after a later wait.
class Stopwatch {
 public:
  enum Part { kOutside, kWork, kTransfer };

  double seconds[3] = {};
  bool has_transfers = false;

  // Note that a part begins after the present work of the stream; return the event.
  void* mark(Part part, int device, void* stream) {
    if (used_ == marks_.size()) marks_.push_back({std::make_unique<Event>(device, true)});
    Mark& next = marks_[used_++];
    record(next.event->handle, stream);
    next.part = part, has_transfers |= part == kTransfer;
    return next.event->handle;
  }

  // All marks have been reached. The last one stays, since its part goes on.
  void read() {
    for (std::size_t i = 1; i < used_; ++i) {
      const Mark& earlier = marks_[i - 1];
      if (earlier.part == kOutside) continue;
      seconds[earlier.part] += seconds_between(earlier.event->handle, marks_[i].event->handle);
    }
    if (used_ > 0) std::swap(marks_[0], marks_[std::exchange(used_, 1) - 1]);
  }

  void forget() { used_ = 0; }

 private:
  struct Mark {
    std::unique_ptr<Event> event;
    Part part = kOutside;
  };
  std::vector<Mark> marks_;
  std::size_t used_ = 0;
};

class Context {
 public:
  const int device;
  const Address stream;
  py::object waiter = py::none();  // polls `has_ended` in place of the next wait
  bool may_end_early = false;      // whether the open step may return before its work has ended
  bool measures = false;           // whether `pack` finds the peak in the open step
  const void* packed = nullptr;    // the vector that it has last filled in the open step

  // Whether another library has seen an array of ours, on which it may work on the default stream.
  inline static std::atomic<bool> shares_arrays = false;

  Context(int number, Address handle) : device(number), stream(handle) {}

  // The contexts of this thread, which end with it.
  static py::dict all() {
    const auto of_thread = py::reinterpret_borrow<py::dict>(PyThreadState_GetDict());
    const py::int_ key(reinterpret_cast<Address>(&open_));
    if (!of_thread.contains(key)) of_thread[key] = py::dict();
    return of_thread[key];
  }

  static Context* open() { return open_; }

  static Context& of(int device, Address stream) {
    constexpr std::size_t kMaxContexts = 128;  // a program may make a new stream for each call
    if (open_ != nullptr && open_->device == device) return *open_;
    stream = std::max(stream, kDefaultStream);
    py::dict kept = all();
    const py::tuple key = py::make_tuple(device, stream);
    if (!kept.contains(key)) {
      if (kept.size() >= kMaxContexts && open_ == nullptr) kept.clear();
      kept[key] = py::cast(std::make_unique<Context>(device, stream));
    }
    return kept[key].cast<Context&>();
  }

  bool is_open() const { return depth_ > 0; }

  // ---- on the GPU and without the GIL ----

  CUstream_st* queue() const { return as_stream(stream); }

  // Let a stream wait for the work that is now on another.
  void order(Address waiting, Address other) {
    if (!event_) event_ = std::make_unique<Event>(device, false);
    record(event_->handle, as_stream(other));
    follow(as_stream(waiting), event_->handle);
  }

  // Note that work has been enqueued.
  void note_work() {
    is_idle_ = false;
    if (!is_open() && stream == kDefaultStream) ++unawaited();
  }

  // Scratch memory, until the next call.
  void* workspace(std::size_t bytes) {
    if (workspace_.span.size < bytes) {
      const py::gil_scoped_acquire gil;
      workspace_.renew("DeviceArray", bytes, device);
    }
    return workspace_.span.data;
  }

  // Return a copy on the GPU, until the next call. Rows that it has seen are not uploaded again.
  template <class Row>
  const Row* table(const Row* rows, std::size_t count) {
    const std::string_view bytes(reinterpret_cast<const char*>(rows), count * sizeof(Row));
    return reinterpret_cast<const Row*>(bytes.empty() ? nullptr : uploaded(bytes));
  }

  // A flag for kernels that write results; null outside a step.
  unsigned* nonfinite() { return is_open() ? static_cast<unsigned*>(flag_->memory) : nullptr; }

  // A word on the GPU.
  unsigned long long* peak() {
    if (peak_.span.size == 0) {
      const py::gil_scoped_acquire gil;
      peak_.renew("DeviceArray", sizeof(unsigned long long), device);
    }
    return peak_.span.all<unsigned long long>();
  }

  void mark(Stopwatch::Part part) {
    if (is_open()) watch_.mark(part, device, queue());
  }

  bool has_ended() const { return has_happened(end_); }

  // ---- with the GIL ----

  // Return a part of the status block with the bytes of an array, which gets them back at the next
  // wait. A kernel writes there sooner than a copy could fetch its result.
  template <class T = void>
  T* answer(py::array out) {
    constexpr std::size_t kMinBytes = 16384, kUnit = 16;
    const std::size_t bytes = out.nbytes(), room = (bytes + kUnit - 1) / kUnit * kUnit;
    require((out.flags() & py::array::c_style) && out.writeable(), "an answer needs plain memory");
    if (status_used_ + room > status_.span.size) {
      const std::size_t size = std::max(kMinBytes, 2 * (status_used_ + room));
      status_.renew("pinned", size, Python::get().device.attr("nothing_on")(device));
      status_used_ = 0;
    }
    char* const place = status_.span.data + std::exchange(status_used_, status_used_ + room);
    std::memcpy(place, out.data(), bytes);
    answers_.push_back({std::move(out), status_.owner, place});
    return reinterpret_cast<T*>(place);
  }

  // Call it after the next wait; outside a step, that is now.
  void then(py::object call) {
    if (!call.is_none()) calls_.push_back(std::move(call));
    if (!is_open()) wait();
  }

  // Wait for the stream, deliver the answers, and make the calls that have waited for them.
  void wait() {
    const py::object polls = std::exchange(waiter, py::none());
    {
      const OnDevice on(device);
      if (is_open()) end_ = watch_.mark(Stopwatch::kWork, device, queue());
      if (polls.is_none()) synchronize(queue());
    }
    if (!polls.is_none()) polls(py::cast(this));
    {
      const OnDevice on(device);
      watch_.read();
      if (!is_open()) watch_.forget();
    }
    is_idle_ = true;
    status_used_ = 0;
    for (Answer& one : std::exchange(answers_, {})) {
      std::memcpy(one.out.mutable_data(), one.place, one.out.nbytes());
    }
    for (const py::object& call : std::exchange(calls_, {})) call();
  }

  // Whether a kernel of the open step has written such an entry; ask after a wait.
  bool has_seen_nonfinite() const { return flag_ && *static_cast<unsigned*>(flag_->memory) != 0; }

  // For a result that the host has written in place of a kernel.
  void suspect_nonfinite() {
    if (is_open()) *nonfinite() = 1;
  }

  // Return the seconds of the steps that have ended since the last call, and the part of them
  // between `mark`s of a transfer, if there were any.
  std::pair<double, std::optional<double>> take_times() {
    const double transfer = std::exchange(watch_.seconds[Stopwatch::kTransfer], 0);
    const double total = std::exchange(watch_.seconds[Stopwatch::kWork], 0) + transfer;
    if (std::exchange(watch_.has_transfers, false)) return {total, transfer};
    return {total, std::nullopt};
  }

  void free_workspace() { workspace_ = {}; }

  void enter() {
    if (depth_ == 0) begin_step();
    ++depth_;
  }

  // The outermost block waits, unless it has failed or `may_end_early`.
  void leave(bool has_failed) {
    if (depth_ > 1) return void(--depth_);
    try {
      const bool may_go_on = has_failed || (may_end_early && waiter.is_none());
      while (!may_go_on && !(is_idle_ && calls_.empty() && waiter.is_none())) wait();
    } catch (...) {
      end_step(true);
      throw;
    }
    end_step(has_failed);
  }

 private:
  struct Answer {
    py::array out;
    py::object block;
    const char* place;
  };

  // Counts the calls that have left work on a GPU's default stream, on which our arrays live.
  std::atomic<std::uint64_t>& unawaited() const {
    static std::atomic<std::uint64_t> counts[256];
    return counts[device % 256];
  }

  void begin_step() {
    const py::gil_scoped_release release;
    auto selected = std::make_unique<CurrentDevice>(device);
    refuse_capture(queue());
    if (!flag_) flag_.emplace(), *static_cast<unsigned*>(flag_->memory) = 0;
    if (calls_.empty()) *static_cast<unsigned*>(flag_->memory) = 0;
    const std::uint64_t count = unawaited();
    const bool may_be_behind = followed_ != count || shares_arrays;
    if (stream != kDefaultStream && may_be_behind) order(stream, kDefaultStream);
    watch_.mark(Stopwatch::kWork, device, queue());
    followed_ = count;
    selected_ = std::move(selected);
    is_idle_ = false;
    outer_ = std::exchange(open_, this);
  }

  void end_step(bool has_failed) {
    open_ = outer_;
    depth_ = 0;
    packed = nullptr;
    may_end_early = measures = false;
    if (has_failed) calls_.clear(), waiter = py::none();
    const py::gil_scoped_release release;
    const auto selected = std::move(selected_);
    if (is_idle_ || has_failed) watch_.forget();
    if (is_idle_) return;
    try {
      if (!has_failed) watch_.mark(Stopwatch::kOutside, device, queue());
      if (stream != kDefaultStream) order(kDefaultStream, stream);
      if (unawaited()++ == followed_) ++followed_;
    } catch (const std::runtime_error&) {
      if (!has_failed) throw;  // or it would hide the first error
    }
  }

  // The block is reused from its start once it is full, in order on the stream.
  const char* uploaded(std::string_view bytes) {
    constexpr std::size_t kMinBytes = 1 << 17, kRoomFor = 8, kUnit = 256, kMaxTables = 64;
    for (const auto& [known, place] : tables_) {
      if (known == bytes) return place;
    }
    if (tables_used_ + bytes.size() > of_tables_.span.size || tables_.size() == kMaxTables) {
      tables_.clear();
      tables_used_ = 0;
    }
    if (kRoomFor * bytes.size() > of_tables_.span.size) {
      const py::gil_scoped_acquire gil;
      tables_.clear();
      tables_used_ = 0;
      of_tables_.renew("DeviceArray", std::max(kMinBytes, kRoomFor * bytes.size()), device);
    }
    char* const place = of_tables_.span.data + tables_used_;
    begin_upload(place, bytes.data(), bytes.size(), queue());
    tables_used_ += (bytes.size() + kUnit - 1) / kUnit * kUnit;
    return tables_.emplace_back(bytes, place).second;
  }

  inline static thread_local Context* open_ = nullptr;

  int depth_ = 0;
  Context* outer_ = nullptr;  // of a step on another GPU
  std::unique_ptr<CurrentDevice> selected_;
  bool is_idle_ = true;
  std::uint64_t followed_ = 0;  // of `unawaited`
  std::unique_ptr<Event> event_;
  void* end_ = nullptr;  // the event that a `waiter` polls
  Stopwatch watch_;
  Block workspace_, peak_, of_tables_, status_;
  std::vector<std::pair<std::string, const char*>> tables_;
  std::size_t tables_used_ = 0, status_used_ = 0;
  std::optional<PinnedSlot> flag_;
  std::vector<Answer> answers_;
  std::vector<py::object> calls_;
};

// What a call needs beside launches. Only a plain one can be part of a CUDA graph.
enum class Needs {
  kPlain,
  kTables,   // or the workspace
  kAnswers,  // which arrive at the next wait, and outside a step at once
  kWaits,    // its launchers wait themselves
};

// One call on some arrays. It runs in the open step, or else on the stream of the first array, and
// is in order on the streams of all. Outside a step, it then waits if there are several.
class Call {
 public:
  Call(const std::vector<Span>& arrays, Needs needs) : gpu(context_of(arrays)), needs_(needs) {
    for (const Span& one : arrays) {
      if (!one.is_on_gpu()) continue;
      require(one.device == Span::kUnknown || one.device == gpu.device,
              "all arrays of a call must be on the same GPU; copy them to one");
      const Address ours = gpu.is_open() ? gpu.stream : kDefaultStream;
      const Address stream = one.stream == kOurStream ? ours : one.stream;
      if (stream != gpu.stream && !std::count(others.begin(), others.end(), stream)) {
        others.push_back(stream);
      }
      is_awaited_ |= one.is_awaited;
    }
  }

  // Let f(stream) enqueue the work, without the GIL.
  template <class F>
  void operator()(F f) {
    const bool ends_now =
        !gpu.is_open() && (needs_ == Needs::kAnswers || !others.empty() || is_awaited_);
    if (needs_ == Needs::kWaits && !gpu.waiter.is_none()) gpu.wait();  // which has a timeout
    {
      const OnDevice on(gpu.device);
      if (!gpu.is_open() && (ends_now || needs_ != Needs::kPlain)) refuse_capture(gpu.queue());
      for (const Address other : others) refuse_capture(as_stream(other));
      for (const Address other : others) gpu.order(gpu.stream, other);
      gpu.note_work();
      f(gpu.queue());
      for (const Address other : others) gpu.order(other, gpu.stream);
    }
    if (ends_now) gpu.wait();
  }

  static Context& context_of(const std::vector<Span>& arrays) {
    const auto has_entries = [](const Span& one) { return one.is_on_gpu(); };
    const auto names_gpu = [](const Span& one) { return one.device >= 0; };
    auto first = std::find_if(arrays.begin(), arrays.end(), has_entries);
    if (first == arrays.end()) first = std::find_if(arrays.begin(), arrays.end(), names_gpu);
    if (first == arrays.end()) first = arrays.begin();
    const Span near = first == arrays.end() ? Span() : *first;
    int device = near.device;
    if (device < 0) {
      const py::gil_scoped_release release;
      device = near.is_on_gpu() ? device_of(near.data) : current_device();
    }
    return Context::of(device, near.stream);
  }

  Context& gpu;
  std::vector<Address> others;  // streams

 private:
  Needs needs_;
  bool is_awaited_ = false;
};

inline void bind_context(py::module_& m) {
  py::class_<Context>(m, "Context", py::module_local())
      .def_readonly("number", &Context::device)
      .def_readonly("stream", &Context::stream)
      .def_readwrite("waiter", &Context::waiter)
      .def_readwrite("may_end_early", &Context::may_end_early)
      .def_readwrite("measures", &Context::measures)
      .def_property_readonly("is_open", &Context::is_open)
      .def_property_readonly("has_seen_nonfinite", &Context::has_seen_nonfinite)
      .def("__enter__", [](py::object self) { return self.cast<Context&>().enter(), self; })
      .def("__exit__", [](Context& gpu, py::handle kind, py::handle,
                          py::handle) { gpu.leave(!kind.is_none()); })
      .def("suspect_nonfinite", &Context::suspect_nonfinite)
      .def("wait", &Context::wait)
      .def("then", &Context::then, py::arg("call") = py::none())
      .def("has_ended",
           [](const Context& gpu) {
             const OnDevice on(gpu.device);
             return gpu.has_ended();
           })
      .def("mark",
           [](Context& gpu, bool is_transfer) {
             const OnDevice on(gpu.device);
             gpu.mark(is_transfer ? Stopwatch::kTransfer : Stopwatch::kWork);
           })
      .def("take_times", &Context::take_times)
      .def("workspace",
           [](Context& gpu, std::size_t bytes) {
             const OnDevice on(gpu.device);
             return reinterpret_cast<Address>(gpu.workspace(bytes));
           })
      .def("free_workspace", &Context::free_workspace);
  const auto kept = py::return_value_policy::reference;
  m.def("context", [](const Span& near) { return &Call::context_of({near}); }, kept);
  m.def("open_step", &Context::open, kept);
  m.def("contexts", &Context::all);
  m.def("note_shared_array", [] { Context::shares_arrays = true; });
}

}  // namespace paropt::bindings
