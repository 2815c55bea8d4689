"""How collectives take arrays in Fortran order.

A rank does not know the order of the other ranks' arrays. So collectives that combine element with
element work on a copy in C order, and are right for any mixture. Collectives that cut an array into
parts cut it as it lies in memory, as mpi4py does.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core.buffers import as_bytes, host_array


def in_c_order(buffer: object, out: object) -> tuple[NDArray[Any], Any, Callable[[], None]]:
    """Return both as arrays that are not in Fortran order, and a call that stores the result.

    An `out` of None stands for in place, and stays None.
    """
    source = host_array(buffer, "buffer")
    target = source if out is None else host_array(out, "out")
    if source.flags.fnc:
        source = np.ascontiguousarray(source)
    if not target.flags.fnc:
        return source, None if out is None else target, lambda: None
    as_bytes(target, "buffer" if out is None else "out")  # refuses read-only memory in time
    result = source if out is None else np.empty(target.shape, target.dtype)
    return source, None if out is None else result, lambda: np.copyto(target, result)


def in_memory_order(buffer: object, out: object) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return both as arrays that are not in Fortran order."""
    source, target = host_array(buffer, "buffer"), host_array(out, "out")
    if source.flags.fnc and not target.flags.f_contiguous:
        source = np.ascontiguousarray(source)
    if target.flags.fnc and not source.flags.f_contiguous:
        raise ValueError(
            f"buffer must be contiguous in the same order as out, Fortran order, got strides "
            f"{source.strides} for shape {source.shape}; pass numpy.asfortranarray(buffer)"
        )
    return source.T if source.flags.fnc else source, target.T if target.flags.fnc else target
