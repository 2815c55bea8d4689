"""Detect whether the MPI library is GPU-aware: whether it takes addresses of GPU memory."""

from __future__ import annotations

import ctypes
import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from paropt_hpc.comm.core import native
from paropt_hpc.errors import ConfigError

__all__ = ["VARIABLE", "Awareness", "awareness", "through_mpi"]

VARIABLE = "PAROPT_GPU_MPI"

# Libraries that are GPU-aware only if an environment variable is set, by a word of their name.
_SWITCHES = {"CRAY": "MPICH_GPU_SUPPORT_ENABLED", "MVAPICH": "MV2_USE_CUDA"}
_SWITCHES |= {"Intel": "I_MPI_OFFLOAD"}
_QUERY = "MPIX_Query_cuda_support"


class Awareness(NamedTuple):
    """Whether the MPI library is GPU-aware, and how that is known."""

    aware: bool
    reason: str


@functools.cache
def awareness() -> Awareness:
    """Ask the loaded MPI library; not aware if it does not answer. Starts MPI."""
    name = native.library()
    switch = next((v for word, v in _SWITCHES.items() if word.lower() in name.lower()), None)
    if switch is not None:
        value = os.environ.get(switch, "")
        text = f"{switch} is {value}" if value else f"{switch} is not set"
        return Awareness(value not in ("", "0"), text)
    path = _loaded_library()
    answer = None if path is None else _query(path)
    if answer is None:
        return Awareness(False, f"it has no {_QUERY}")
    return Awareness(answer != 0, f"{_QUERY} is {answer}")


def through_mpi(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether to pass arrays on a GPU to MPI: by PAROPT_GPU_MPI, else if it is GPU-aware.

    Raises
    ------
    ConfigError
        PAROPT_GPU_MPI is not 0, 1 or auto.
    """
    asked = (os.environ if environ is None else environ).get(VARIABLE, "") or "auto"
    if asked not in ("0", "1", "auto"):
        raise ConfigError(f"{VARIABLE} must be 0, 1 or auto, got {asked!r}; or unset it")
    return awareness().aware if asked == "auto" else asked == "1"


def _loaded_library() -> str | None:
    """Return the path of the MPI library in this process; None if it cannot be found."""
    try:
        maps = Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    files = {line.split(maxsplit=5)[5] for line in maps.splitlines() if "/libmpi" in line}
    exact = sorted(file for file in files if Path(file).name.startswith("libmpi.so"))
    return exact[0] if exact else None


def _query(path: str) -> int | None:
    """Call the library's query function; None if it has none. Loads no other library."""
    try:
        library = ctypes.CDLL(path, mode=os.RTLD_LAZY | os.RTLD_NOLOAD)
        query = getattr(library, _QUERY)
    except (OSError, AttributeError):
        return None
    query.argtypes, query.restype = [], ctypes.c_int
    return int(query())
