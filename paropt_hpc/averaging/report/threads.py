"""Whether the threads of BLAS compete for the cores of a node, which looks like computation."""

import ctypes
import os
import re
from contextlib import suppress
from pathlib import Path

from paropt_hpc._cores import cores_per_rank
from paropt_hpc.comm import Communicator

_LIBRARIES = re.compile(r"(?m)/.*/lib\w*(?:blas|mkl_rt|blis)[^/\s]*$")
# The wheels of NumPy and SciPy give OpenBLAS's names a prefix, a suffix or both.
_GETTERS = [
    *(f"{a}openblas_get_num_threads{b}" for a in ("", "scipy_") for b in ("", "64_")),
    "MKL_Get_Max_Threads",
    "bli_thread_get_num_threads",
]


def blas_threads() -> int:
    """Return the most threads that a loaded BLAS uses; 1 if none tells."""
    counts = [1]
    maps = Path("/proc/self/maps")
    for path in set(_LIBRARIES.findall(os.fsdecode(maps.read_bytes()))) if maps.exists() else ():
        with suppress(OSError):
            library = ctypes.CDLL(path, os.RTLD_NOLOAD)
            counts += [getattr(library, name)() for name in _GETTERS if hasattr(library, name)]
    return max(counts)


def crowding(comm: Communicator) -> str:
    """Return a remark on the first rank with more such threads than cores, if any; collective."""
    own = [blas_threads(), max(1, cores_per_rank(comm.node_size))]
    for rank, (threads, cores) in enumerate(comm.gather_vectors(own).astype(int).tolist()):
        if threads > cores:
            return (
                f"too many BLAS threads can slow the steps: rank {rank} has {threads}, but cores "
                f"for {cores}, so set OMP_NUM_THREADS={cores} and unset your BLAS's own variable"
            )
    return ""
