"""The `Communicator` that belongs to a communicator of the program.

It is an MPI attribute of that communicator. So all Python objects with one handle share it, and it
is freed with the handle, even by C code. Where there can be none, the attribute is the reason.
"""

from __future__ import annotations

import math
import os
import sys
import zlib
from array import array
from importlib.util import find_spec
from time import perf_counter
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from paropt_hpc.errors import CollectiveTimeout, ConfigError, MPIMismatchError, on_every_rank

if TYPE_CHECKING:
    from paropt_hpc.comm import Communicator

# Each of ours takes shared memory and two of MPICH's 2,048 communicators. A program that never
# frees its own must not run out of either because of us.
MAX_ATTACHED = 64
_OBSTACLES = {
    "no native module": "a rank has no native collectives; run paropt info on each node",
    "no MPI_Init": "a rank uses only MPI sessions; call MPI.Init as well",
    "many communicators": f"a rank accelerates {MAX_ATTACHED} communicators; free unused ones",
}

_keys: list[int] = []
_attached: set[Communicator] = set()
_warned: set[str] = set()


def attached(comm: MPI.Intracomm) -> Any:
    """Return the `Communicator`, the reason why there is none, or None before `attach`; local."""
    if not comm or comm.Get_size() == 1:
        return "one rank"
    return comm.Get_attr(_keys[0]) if _keys else None


def attach(comm: MPI.Intracomm, options: str) -> float:
    """Attach a `Communicator`, or the reason against one; collective, with equal `options`.

    Returns the seconds that this took, without the wait for the other ranks.
    """
    began = perf_counter()
    from paropt_hpc.comm.communicator import Communicator, default_timeout

    timeout = default_timeout() if os.environ.get("PAROPT_TIMEOUT") else 0.0
    own = not _has_native_module(), not MPI.Is_initialized(), len(_attached) >= MAX_ATTACHED
    arrived = perf_counter()
    ours: Communicator | str = _agreed_obstacle(comm, own, options, timeout)
    waited = perf_counter() - arrived
    if not ours:
        # Unlike a duplicate, this does not call the program's functions that copy attributes.
        private: Any = comm.Split(0, comm.Get_rank())
        try:
            ours = Communicator(private, timeout=timeout)
        finally:
            private.Free()
        ours.transport.defer_signals()
        _attached.add(ours)
    if not _keys:  # threads that come here at once all use the first key
        _keys.append(MPI.Comm.Create_keyval(delete_fn=_release))
    comm.Set_attr(_keys[0], ours)
    return perf_counter() - began - waited


def _release(comm: MPI.Comm, key: int, ours: Communicator | str) -> None:
    if not isinstance(ours, str) and comm != MPI.COMM_WORLD:  # the world ends with MPI itself
        _attached.discard(ours)
        ours.release()


def _agreed_obstacle(
    comm: MPI.Intracomm, own: tuple[bool, ...], options: str, timeout: float
) -> str:
    """Return the first of `_OBSTACLES` that any rank has, by its `own` flags, and warn once."""
    digest = zlib.crc32(ascii(options).encode())
    highest, minus_lowest, *flags = _maxima(comm, [digest, -digest, *own], timeout)
    if highest != -minus_lowest:
        text = f"the ranks' options differ, and rank {comm.rank} has {options}; give all the same"
        raise on_every_rank(ConfigError(text))
    obstacle = next((name for name, flag in zip(_OBSTACLES, flags, strict=True) if flag), "")
    if obstacle and obstacle not in _warned:
        _warned.add(obstacle)
        if comm.rank == 0:  # a Python warning, turned into an error, would end this rank alone
            text = f"paropt: warning: sums are left to the MPI library, as {_OBSTACLES[obstacle]}"
            print(text, file=sys.stderr, flush=True)
    return obstacle


def _has_native_module() -> bool:
    from paropt_hpc.comm.core import native

    # A tolerance needs the kernels too. Loading them now would fix the settings of OpenMP.
    if os.environ.get("PAROPT_BACKEND") == "reference" or not find_spec("paropt_hpc._native"):
        return False
    try:
        return native.load() is not None
    except MPIMismatchError:
        return False


def _maxima(comm: MPI.Intracomm, numbers: list[int], timeout: float) -> list[int]:
    from paropt_hpc.comm.core.lanes import abandoned
    from paropt_hpc.comm.core.polling import poll

    maxima = array("q", numbers)
    request = comm.Iallreduce(MPI.IN_PLACE, maxima, MPI.MAX)
    try:
        if not poll(request.Test, timeout or math.inf):
            raise CollectiveTimeout(
                f"not all {comm.size} ranks have reached this sum within {timeout:g} s; all must "
                "use paropt_hpc.accel; raise PAROPT_TIMEOUT if they are only slow"
            )
    except BaseException:
        abandoned.append(request)
        raise
    return maxima.tolist()
