// The capture of CUDA graphs. A graph records launches and copies, but no wait of the host.
#pragma once

#include <stdexcept>

namespace paropt {

struct CaptureError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// Throw CaptureError if work on a stream of the current device would be part of a capture. The
// capture stays valid. Whatever waits calls this before it enqueues anything.
void refuse_capture(void* stream);

}  // namespace paropt
