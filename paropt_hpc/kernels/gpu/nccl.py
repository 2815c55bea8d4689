"""NCCL's library, which ``_cuda`` calls without being linked to it."""

import ctypes
import functools
import os
from typing import Any

from paropt_hpc.kernels import device
from paropt_hpc.kernels.nvrtc import load_library

_NAME = "libnccl.so.2"


@functools.cache
def library() -> Any:
    """Return the one that the process has loaded, or else a wheel's or the system's; or OSError."""
    try:
        found = ctypes.CDLL(_NAME, os.RTLD_NOLOAD)
    except OSError:
        found = load_library(_NAME)
    return device.required().NcclLibrary(found._handle)
