// Streams and events. Work runs only when something waits for it, so that a missing wait shows.
#pragma once

#include <unistd.h>

#include <chrono>
#include <deque>
#include <functional>
#include <list>
#include <set>

#include "devices.hpp"

namespace emulated {

using Stream = CUstream_st;
using Event = CUevent_st;
using Time = std::chrono::steady_clock;

// The first so many operations of a stream.
struct Mark {
  Stream* stream = nullptr;
  Word count = 0;
};

struct Work {
  std::function<bool()> run;  // false while it waits for another process
  std::vector<Mark> after;
};

}  // namespace emulated

// The captured work in the order of the calls, which fulfills all waits between its streams.
struct CUgraph_st {
  std::vector<emulated::Work> work;
  emulated::Stream* origin;
  cudaStreamCaptureMode mode;
  bool is_invalidated = false;
};

struct CUstream_st {
  int device;
  bool is_blocking, is_legacy, is_destroyed = false;
  std::deque<emulated::Work> queue;
  emulated::Word done = 0;
  emulated::Word blocked_at = -1;  // the last copy that was counted as a wait
  cudaGraph_t capture = nullptr;

  emulated::Mark end() { return {this, done + queue.size()}; }
};

struct CUevent_st {
  int device;
  unsigned flags;
  emulated::Mark mark;
  emulated::Time::time_point time;
  cudaGraph_t capture = nullptr;  // of its last record
};

namespace emulated {

inline auto& streams = *new std::list<Stream*>;
inline auto& events = *new std::set<Event*>;
inline unsigned polls = 0;  // since work was last enqueued

inline bool is_reached(Mark mark) {
  return mark.stream == nullptr || mark.stream->done >= mark.count;
}

// Run the work up to a mark and what it depends on, as far as other processes allow.
inline bool advance(Mark mark) {
  while (!is_reached(mark)) {
    Work& work = mark.stream->queue.front();
    bool is_ready = true;
    for (const Mark earlier : work.after) is_ready &= advance(earlier);
    if (!is_ready || (work.run && !sticky_error && !work.run())) return false;
    mark.stream->queue.pop_front(), ++mark.stream->done;
  }
  return true;
}

inline void let_others_run() { big_lock.unlock(), usleep(500), big_lock.lock(); }

inline void reach(Mark mark) {
  while (!advance(mark)) let_others_run();
}

inline void require_no_failure() { require(!sticky_error, sticky_error); }

inline void count_wait() { ++counts.waits, trace("wait"); }

inline Stream* new_stream(unsigned flags, bool is_legacy = false) {
  streams.remove_if([](Stream* one) { return one->is_destroyed && one->queue.empty(); });
  return streams.emplace_back(
      new Stream{current_device(), !(flags & cudaStreamNonBlocking), is_legacy});
}

inline bool is_default(cudaStream_t handle) {
  return handle == nullptr || handle == cudaStreamLegacy || handle == cudaStreamPerThread;
}

// "Each device has its own default stream", and the handles mean that of the current one.
inline Stream& stream_of(cudaStream_t handle) {
  static Stream* legacy[kMostDevices];
  static thread_local Stream* per_thread[kMostDevices];
  if (is_default(handle)) {
    const bool is_legacy = handle != cudaStreamPerThread;
    Stream*& stream = (is_legacy ? legacy : per_thread)[current_device()];
    return *(stream != nullptr ? stream : stream = new_stream(cudaStreamDefault, is_legacy));
  }
  for (Stream* one : streams) {
    if (one == handle && !one->is_destroyed) return *one;
  }
  throw Refusal{cudaErrorInvalidResourceHandle, "the stream does not exist"};
}

// It returns at once, and the stream's work still runs.
inline void destroy_stream(cudaStream_t handle) {
  require(!is_default(handle), cudaErrorInvalidResourceHandle, "a default stream stays");
  stream_of(handle).is_destroyed = true;
}

// "The legacy stream first waits on all blocking streams, the action is queued in the legacy
// stream, and then all blocking streams wait on the legacy stream."
inline std::vector<Mark> implicit_waits(const Stream& stream) {
  std::vector<Mark> marks;
  for (Stream* other : streams) {
    if (other->device == stream.device && other->is_blocking && stream.is_blocking &&
        other->is_legacy != stream.is_legacy && !other->queue.empty()) {
      marks.push_back(other->end());
    }
  }
  return marks;
}

// ---- the capture of graphs ----

inline thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

// An invalid call also invalidates the capture, if there is one.
inline void forbid_in(cudaGraph_t capture, const char* rule,
                      int status = cudaErrorStreamCaptureUnsupported) {
  if (capture != nullptr) capture->is_invalidated = true;
  require(capture == nullptr, status, rule);
}

// Return the capture of a blocking stream for which this one would wait, as the legacy stream.
inline cudaGraph_t implicit_capture(const Stream& stream) {
  for (Stream* other : streams) {
    if (stream.is_legacy && other->device == stream.device && other->is_blocking && other->capture)
      return other->capture;
  }
  return nullptr;
}

inline void forbid_implicit_capture(const Stream& stream) {
  forbid_in(implicit_capture(stream), "the legacy stream would wait for a captured one",
            cudaErrorStreamCaptureImplicit);
}

// For the "potentially unsafe" calls. Every capture counts as one of this thread.
inline void forbid_unless_relaxed() {
  for (Stream* one : streams) {
    if (one->capture && one->capture->mode != cudaStreamCaptureModeRelaxed &&
        capture_mode != cudaStreamCaptureModeRelaxed) {
      forbid_in(one->capture, "only a relaxed capture allows this call");
    }
  }
}

inline cudaStreamCaptureStatus capture_status(const Stream& stream) {
  require(!implicit_capture(stream), cudaErrorStreamCaptureImplicit);
  if (stream.capture == nullptr) return cudaStreamCaptureStatusNone;
  return stream.capture->is_invalidated ? cudaStreamCaptureStatusInvalidated
                                        : cudaStreamCaptureStatusActive;
}

inline void begin_capture(Stream& stream, cudaStreamCaptureMode mode) {
  require(!stream.is_legacy && !stream.capture, cudaErrorStreamCaptureUnsupported,
          "this stream cannot begin a capture");
  stream.capture = new CUgraph_st{{}, &stream, mode};
}

inline cudaGraph_t end_capture(Stream& stream) {
  const cudaGraph_t graph = stream.capture;
  require(graph && graph->origin == &stream, cudaErrorStreamCaptureUnmatched,
          "this stream has begun no capture");
  for (Stream* one : streams) {
    if (one->capture == graph) one->capture = nullptr;
  }
  graph->origin = nullptr;
  require(!graph->is_invalidated, cudaErrorStreamCaptureInvalidated);
  return graph;
}

// ---- work ----

inline Mark enqueue(Stream& stream, Work work = {}) {
  constexpr Word kDepth = 4096;  // bounds the memory of a program that never waits
  forbid_implicit_capture(stream);
  if (stream.capture != nullptr) {
    require(!stream.capture->is_invalidated, cudaErrorStreamCaptureInvalidated);
    return stream.capture->work.push_back(std::move(work)), Mark{};
  }
  for (const Mark mark : implicit_waits(stream)) work.after.push_back(mark);
  stream.queue.push_back(std::move(work));
  polls = 0;
  const Mark end = stream.end();
  if (setting("EMULATED_EAGER")) advance(end);
  if (stream.queue.size() > kDepth) advance({&stream, end.count - kDepth});
  return end;
}

// What the host waits for if it waits for a stream.
inline std::vector<Mark> contents(Stream& stream) {
  forbid_in(stream.capture, "the host cannot wait for a captured stream");
  forbid_implicit_capture(stream);
  std::vector<Mark> marks = stream.is_legacy ? implicit_waits(stream) : std::vector<Mark>{};
  marks.push_back(stream.end());
  return marks;
}

inline void synchronize(Stream& stream) {
  if (stream.blocked_at != stream.end().count) count_wait();
  stream.blocked_at = -1;
  for (const Mark mark : contents(stream)) reach(mark);
  require_no_failure();
}

constexpr int kAllDevices = -1;

inline void finish(int device) {
  for (Stream* one : std::list(streams)) {
    if (one->device == device || device == kAllDevices) reach(one->end());
  }
}

inline void synchronize_device(int device) {
  for (Stream* one : streams) {
    if (one->device == device) forbid_in(one->capture, "a stream of this GPU is being captured");
  }
  count_wait(), finish(device), require_no_failure();
}

// A program that keeps asking is waiting.
inline void query(const std::vector<Mark>& marks) {
  constexpr unsigned kPatience = 8;
  bool has_waited = false;
  for (const Mark mark : marks) {
    if (is_reached(mark)) continue;
    require(++polls > kPatience && advance(mark), cudaErrorNotReady);
    has_waited = true;
  }
  if (has_waited) count_wait(), polls = 0;
  require_no_failure();
}

// ---- events ----

inline Event* new_event(unsigned flags) {
  return *events.insert(new Event{current_device(), flags}).first;
}

inline Event& event_of(cudaEvent_t handle) {
  require(events.count(handle), cudaErrorInvalidResourceHandle, "the event does not exist");
  return *handle;
}

// Its memory stays, so that no later event has the same handle.
inline void destroy_event(cudaEvent_t handle) { events.erase(&event_of(handle)); }

inline void record(Event& event, Stream& stream) {
  require(event.device == stream.device, cudaErrorInvalidResourceHandle,
          "the event and the stream must be on the same GPU");
  event.mark = enqueue(stream, {[&event] { return event.time = Time::now(), true; }});
  event.capture = stream.capture;
}

// It uses "the most recently captured state at the time of the API call", on any device.
// By an event of a capture, the stream joins that.
inline void wait_for(Stream& stream, const Event& event) {
  if (event.capture != nullptr) {
    require(event.capture->origin && !stream.is_legacy, cudaErrorCapturedEvent,
            "this stream cannot join the capture of the event");
    stream.capture = event.capture;
  }
  enqueue(stream, {{}, {event.mark}});
}

// What the host waits for if it waits for an event.
inline Mark mark_of(const Event& event) {
  forbid_in(event.capture, "the event was last recorded in a capture", cudaErrorCapturedEvent);
  return event.mark;
}

inline void synchronize(const Event& event) {
  count_wait(), reach(mark_of(event)), require_no_failure();
}

inline float milliseconds(const Event& start, const Event& end) {
  require(start.mark.stream && end.mark.stream && start.device == end.device &&
              !((start.flags | end.flags) & cudaEventDisableTiming),
          cudaErrorInvalidResourceHandle, "both events must be recorded, with timing, on one GPU");
  require(is_reached(start.mark) && is_reached(end.mark), cudaErrorNotReady);
  return std::chrono::duration<float, std::milli>(end.time - start.time).count();
}

}  // namespace emulated
