"""Keeps a stream of CuPy busy, so that whatever fails to wait for it reads stale data."""

import cupy
import numpy as np

_SOURCE = r"""
__device__ unsigned long long now() {
  unsigned long long nanoseconds;
  asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(nanoseconds));
  return nanoseconds;
}
extern "C" __global__ void spin(unsigned long long nanoseconds) {
  for (unsigned long long began = now(); now() - began < nanoseconds;) {}
}"""
_KERNEL = cupy.RawKernel(_SOURCE, "spin")


def spin(seconds):
    """Queue a kernel on the current stream. The first call loads it, which may wait for the GPU."""
    _KERNEL((1,), (1,), (np.uint64(seconds * 1e9),))
