// Devices and their memory. A stream is a cudaStream_t. The runtime distinguishes host and device
// pointers. All functions throw std::runtime_error on errors of the runtime.
#pragma once

#include <cstddef>
#include <string>

namespace paropt {

// Number of CUDA devices; 0 without a device or a working driver.
int device_count();
// The runtime's reason why there is no device; empty if there is one.
std::string why_no_device();

struct DeviceInfo {
  std::string name;
  int major, minor;   // compute capability
  std::size_t bytes;  // of memory
  std::string uuid;   // 32 hexadecimal digits, unique to the device
};
DeviceInfo device_info(int device);

// Device 0 if the thread has no context, whichever device the runtime has used last.
int current_device();
void set_device(int device);
// Return to the device that was current before. If that has no context, it was only the default of
// the thread, which is then left without one: set_device would create it, for hundreds of MB.
void restore_device(int device);
// The device of some memory; throws std::invalid_argument for host memory.
int device_of(const void* memory);

// While it exists, this device is the current one.
class CurrentDevice {
 public:
  explicit CurrentDevice(int device);
  ~CurrentDevice();
  CurrentDevice(const CurrentDevice&) = delete;
  CurrentDevice& operator=(const CurrentDevice&) = delete;

 private:
  int before_, device_;
};

// The bytes that the current device can still allocate.
std::size_t free_bytes();
// Null if the current device has no room.
void* allocate(std::size_t bytes);
void deallocate(void* memory);

// Pinned host memory, which devices access directly.
void* allocate_pinned(std::size_t bytes);
void deallocate_pinned(void* memory);

// A stream that does not wait for the default stream.
void* create_stream(int device);
void destroy_stream(void* stream);
void synchronize(void* stream);

// An event is a cudaEvent_t of the current device, as the streams are that record it.
void* create_event(bool is_timed);
void destroy_event(void* event);
void record(void* event, void* stream);
// Let later work on a stream wait for an event; return at once.
void follow(void* stream, void* event);
bool has_happened(void* event);
void await_event(void* event);
// Both events are timed, and have happened.
double seconds_between(void* first, void* second);

// Copy between host and device, in order on the stream, and wait for it.
void copy(void* to, const void* from, std::size_t bytes, void* stream);

// Copy anything, in order on the stream, and return at once. Host memory must be pinned.
void begin_copy(void* to, const void* from, std::size_t bytes, void* stream);

// The same for a short source in any host memory. It travels as the argument of a kernel, and so is
// read before the call returns. The stream must be of the current device.
void begin_upload(void* to, const void* from, std::size_t bytes, void* stream);
// A few bytes to pinned memory, by a kernel: that starts sooner than a copy.
void begin_download(void* to, const void* from, std::size_t bytes, void* stream);

// Set bytes on a device, in order on the stream; return at once.
void fill(void* to, int byte, std::size_t bytes, void* stream);

}  // namespace paropt
