"""The wait for all ranks before a communicator is made, since MPI's own calls wait in silence."""

import logging
import math
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING

from paropt_hpc._util import exit_notices
from paropt_hpc._util.stopwatch import Stopwatch
from paropt_hpc.comm.core.native_endpoint import abandoned
from paropt_hpc.comm.core.polling import drive_mpi
from paropt_hpc.errors import CollectiveTimeout, RankFailed

if TYPE_CHECKING:
    from mpi4py import MPI

_MIN_SECONDS = 10.0  # imports let ranks start further apart than they are later
_LOOKS_PER_SECOND = 500  # for notices, by all ranks together
_remedy = ContextVar(
    "remedy", default="to work on this rank alone, as under mpi4py.futures, pass comm=MPI.COMM_SELF"
)


class EndedMembers:
    """Looks for members of a communicator that an uncaught exception has ended."""

    def __init__(self, mpi_comm: "MPI.Intracomm") -> None:
        self._comm, self._due = mpi_comm, time.monotonic() + 1

    def look(self) -> None:
        """Raise RankFailed if there is one; called repeatedly during a wait for all members."""
        if time.monotonic() < self._due or (mpi := sys.modules.get("mpi4py.MPI")) is None:
            return
        group, world = self._comm.Get_group(), mpi.COMM_WORLD.Get_group()
        members = mpi.Group.Translate_ranks(group, range(group.size), world)
        group.Free()
        world.Free()
        if found := exit_notices.find(mpi, members):
            raise RankFailed(f"rank {found[0]} of the job has ended before this call: {found[1]}")
        self._due = time.monotonic() + max(1, mpi.COMM_WORLD.size / _LOOKS_PER_SECOND)


@contextmanager
def advising(remedy: str) -> Iterator[None]:
    """Name this remedy if other ranks do not join the calls of the block."""
    token = _remedy.set(remedy)
    try:
        yield
    except (CollectiveTimeout, RankFailed) as error:
        if remedy not in str(error):
            error.args = (f"{error}; {remedy}",)
        raise
    finally:
        _remedy.reset(token)


def await_ranks(mpi_comm: "MPI.Intracomm", timeout: float) -> None:
    """Wait for all ranks; at the timeout, raise in a pool and warn elsewhere.

    Outside a pool, a rank may take any time to prepare its data. If one has ended, this raises.
    """
    seconds = max(timeout, _MIN_SECONDS) if timeout else math.inf
    request, deadline = mpi_comm.Ibarrier(), time.monotonic() + seconds
    pause, stopwatch, ended = 5e-5, Stopwatch(), EndedMembers(mpi_comm)
    while not request.Test():
        ended.look()
        if not drive_mpi():
            time.sleep(pause := min(1.03 * pause, 1e-3))
        may_raise = stopwatch.read() >= seconds  # a suspension must not end the job
        if time.monotonic() > deadline and (may_raise or not is_in_pool()):
            text = (
                f"not all {mpi_comm.Get_size()} ranks have made this call within {seconds:g} s; "
                f"{_remedy.get()}; if they are only slow, raise PAROPT_TIMEOUT"
            )
            if is_in_pool():
                abandoned.append(request)
                raise CollectiveTimeout(text)
            logging.getLogger(__name__).warning("still waiting: %s", text)
            deadline = math.inf


def is_in_pool() -> bool:
    """Return whether the other ranks serve ``mpi4py.futures``, and so cannot join a collective."""
    if (core := sys.modules.get("mpi4py.futures._core")) is None:
        return False
    with suppress(RuntimeError):  # this is no worker
        return bool(sys.modules["mpi4py.futures"].get_comm_workers())
    # The root has no public sign. Should these change, `await_ranks` still names the remedy.
    manages = any("(_manager)" in thread.name for thread in threading.enumerate())
    return manages or getattr(core, "SharedPool", None) is not None
