// The calls of site/software_gpu.py.
#include <utility>

#include "memory.hpp"

using namespace emulated;

extern "C" {

int emulated_lacks(const char* name) {
  return report(std::string(name) + " is not emulated"), cudaErrorNotSupported;
}

int emulated_finish() { ENTRY(int, finish(kAllDevices), require(!sticky_error, sticky_error)); }
int emulated_recover() { ENTRY(int, finish(kAllDevices), sticky_error = cudaSuccess); }
int emulated_take_counts(Counts* taken) { ENTRY(int, *taken = std::exchange(counts, {})); }
int emulated_allocated(Word* bytes) { ENTRY(int, *bytes = allocated(kAllDevices)); }

int emulated_contexts(Word* bits) {
  ENTRY(int, for (int i = 0; i < kMostDevices; ++i)* bits |= contexts[i].is_active() << i);
}

int emulated_pending(Word* operations) {
  ENTRY(int, for (const Stream* one : streams)* operations += one->queue.size());
}

}  // extern "C"
