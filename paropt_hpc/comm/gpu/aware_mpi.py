"""Detect whether the MPI library is GPU-aware: whether it takes addresses of GPU memory.

Open MPI, MPICH and MVAPICH-Plus report whether they were built with CUDA. Open MPI also needs
``opal_cuda_support``, and UCX its CUDA transport. For the other libraries, a variable decides.

A CUDA-aware MPI can share only memory from ``cudaMalloc`` between the ranks of a node. Other
memory, such as that of PyTorch's ``expandable_segments:True`` or CuPy's ``MemoryAsyncPool``, goes
through a buffer on the GPU. That costs one copy of each message, and memory for the messages that
travel at once. If the GPU has no room for the buffer, the messages go through pinned memory.
"""

import ctypes
import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from paropt_hpc._util import system_files
from paropt_hpc.comm.core import native
from paropt_hpc.errors import ConfigError

VARIABLE = "PAROPT_GPU_MPI"

# Libraries that are GPU-aware only if an environment variable is set, by a word of their name.
_SWITCHES = {"CRAY": "MPICH_GPU_SUPPORT_ENABLED", "MVAPICH2": "MV2_USE_CUDA"}
_SWITCHES |= {"Intel": "I_MPI_OFFLOAD"}
# From version 3 on, MVAPICH and MVAPICH-Plus share a name, so the variable alone proves nothing.
_MVAPICH_SWITCHES = ("MVP_ENABLE_GPU", "MV2_USE_CUDA")
_QUERY = "MPIX_Query_cuda_support"
_OFF = ("", "0", "false", "no", "off", "disable")
# Where the names of the framework and of the component are in Open MPI's mca_base_component_t.
_FRAMEWORK_AT, _COMPONENT_AT, _COMPONENT_END = 40, 84, 148


class Awareness(NamedTuple):
    """Whether the MPI library is GPU-aware, and how that is known."""

    aware: bool
    reason: str


@functools.cache
def awareness() -> Awareness:
    """Ask the loaded MPI library; not aware if unsure, since that would crash. Starts MPI."""
    name = native.library()
    switch = next((v for word, v in _SWITCHES.items() if word.lower() in name.lower()), None)
    if switch is not None:
        return _by_switch(switch)
    path = _loaded_library()
    answer = None if path is None else _query(path)
    if "mvapich" in name.lower() and answer != 0:
        switch = next(filter(os.environ.get, _MVAPICH_SWITCHES), None)
        if switch or answer is None:
            return _by_switch(switch or _MVAPICH_SWITCHES[0])
    if path is None or answer is None:
        return Awareness(False, f"it has no {_QUERY}")
    if answer and (reason := _why_switched_off(path)):
        return Awareness(False, f"it is built with CUDA, but {reason}")
    return Awareness(answer != 0, f"{_QUERY} is {answer}")


def through_mpi(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether to pass arrays on a GPU to MPI: by PAROPT_GPU_MPI, else if it is aware."""
    asked = (os.environ if environ is None else environ).get(VARIABLE, "") or "auto"
    if asked not in ("0", "1", "auto"):
        raise ConfigError(f"{VARIABLE} must be 0, 1 or auto, got {asked!r}; or unset it")
    return awareness().aware if asked == "auto" else asked == "1"


def _by_switch(switch: str) -> Awareness:
    value = os.environ.get(switch, "")
    text = f"{switch} is {value}" if value else f"{switch} is not set"
    return Awareness(value.strip().lower() not in _OFF, text)


def _why_switched_off(path: str) -> str:
    """Return why a library that is built with CUDA may not use it in this run; else nothing.

    Open MPI 4 answers the query by how it was built, and no library answers for its UCX.
    """
    if _variable(path, "opal_cuda_support", 1) == b"\0":
        return "opal_cuda_support is 0"
    component = _variable(path, "mca_pml_base_selected_component", _COMPONENT_END)
    if not component[_FRAMEWORK_AT:].startswith(b"pml\0"):
        return _why_not_ucx() if _loaded("libucp") else ""
    layer = component[_COMPONENT_AT:].partition(b"\0")[0].decode(errors="replace")
    if layer == "ucx":
        return _why_not_ucx()
    return "" if layer == "ob1" else f"its pml {layer} does not tell whether it uses it"


def _why_not_ucx() -> str:
    if not _loaded("libuct_cuda"):
        return "UCX has not loaded its CUDA module"
    allowed = os.environ.get("UCX_TLS") or "all"
    is_listed = bool({"all", "cuda", "cuda_copy"} & set(allowed.lstrip("^").split(",")))
    return f"UCX_TLS is {allowed}" if is_listed == allowed.startswith("^") else ""


def _loaded(prefix: str) -> list[str]:
    """Return the paths of the libraries in this process whose names begin so."""
    maps = system_files.read("/proc/self/maps")
    files = {line.split(maxsplit=5)[5] for line in maps.splitlines() if f"/{prefix}" in line}
    return sorted(file for file in files if Path(file).name.startswith(prefix))


def _loaded_library() -> str | None:
    """Return the path of the MPI library in this process; None if it cannot be found."""
    return next(iter(_loaded("libmpi.so")), None)


def _variable(path: str, name: str, size: int) -> bytes:
    """Return the first bytes of a global variable of the library; empty if it has none."""
    try:
        library = ctypes.CDLL(path, mode=os.RTLD_LAZY | os.RTLD_NOLOAD)
        return bytes((ctypes.c_char * size).in_dll(library, name))
    except (OSError, ValueError):
        return b""


def _query(path: str) -> int | None:
    """Call the library's query function; None if it has none. Loads no other library."""
    try:
        library = ctypes.CDLL(path, mode=os.RTLD_LAZY | os.RTLD_NOLOAD)
        query = getattr(library, _QUERY)
    except (OSError, AttributeError):
        return None
    query.argtypes, query.restype = [], ctypes.c_int
    return int(query())
