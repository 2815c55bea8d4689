"""Tells ranks that share no communicator of ours yet that an exception has ended one of them.

A message cannot do that: on the user's communicator, a wildcard receive would take it. So the rank
leaves a notice, which only ranks that wait for it read. An ``mpiexec`` keeps notices in MPI's name
service. Slurm's PMIx plugin has none, so under ``srun`` they are in a file in the user's cache.
"""

import atexit
import os
import random
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote_plus, unquote_plus

from paropt_hpc._util import launcher_env, nfs
from paropt_hpc.errors import CollectiveTimeout

_PID = os.getpid()
_STEP = "SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_SRUN_COMM_PORT"
_MPIEXEC = "OMPI_COMM_WORLD_RANK", "MPI_LOCALRANKID"  # Open MPI's and Hydra
_MAX_LENGTH = 255  # of a port name in older MPICH
_MAX_LOOKUPS = 16  # at a time, since one process answers those of all ranks


def uncaught() -> BaseException | None:
    """At exit, return the exception that ends this rank while MPI is running, if one does."""
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is None or os.getpid() != _PID or mpi.Is_finalized():  # a forked child is no rank
        return None
    return getattr(sys, "last_value", None)


@atexit.register
def _abort_after_timeout() -> None:
    """End all ranks if a timeout ends this one: MPI_Finalize would wait for the missing rank."""
    error = uncaught()
    if error is not None and any(isinstance(one, CollectiveTimeout) for one in _chain(error)):
        from mpi4py.run import set_abort_status

        set_abort_status(1)


def _chain(error: BaseException) -> list[BaseException]:
    """Return an exception with all that have led to it."""
    found = [error]
    for one in found:
        members = one.exceptions if isinstance(one, BaseExceptionGroup) else ()
        causes = one.__cause__, one.__context__, *members
        found += [cause for cause in causes if cause is not None and cause not in found]
    return found


@atexit.register
def _publish() -> None:
    error = uncaught()
    if error is None or not (mpi := sys.modules["mpi4py.MPI"]).Is_initialized():
        return
    rank = mpi.COMM_WORLD.rank
    text = f"{rank} {time.time():.3f} {type(error).__name__}: {error}"
    notice = quote_plus(text, errors="replace")[:_MAX_LENGTH]
    with suppress(OSError, RuntimeError):  # such as MPI's error if another rank was the first
        if path := _file(mpi):
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a", encoding="ascii") as file:
                file.write(f"{notice}\n")
        elif _has_name_service(mpi):
            for key in rank, "any":
                mpi.Publish_name(_name(key), notice)


def find(mpi: Any, ranks: Sequence[int]) -> tuple[int, str] | None:
    """Return one of these ranks of the world that has ended, and why; it may take several calls."""
    with suppress(OSError, RuntimeError):  # there is no notice
        for notice in _read(mpi, ranks):
            with suppress(ValueError):  # appending is not atomic on NFS
                rank, written, reason = unquote_plus(notice).split(" ", 2)
                # An older notice is from an earlier program of the same launcher.
                if int(rank) in ranks and float(written) > _process_start():
                    return int(rank), reason
    return None


def _read(mpi: Any, ranks: Sequence[int]) -> Iterator[str]:
    if path := _file(mpi):
        nfs.refresh(path)
        yield from path.read_text(encoding="ascii", errors="replace").splitlines()
    elif _has_name_service(mpi):
        yield mpi.Lookup_name(_name("any"))  # in a healthy job this raises, and is the only lookup
        for rank in random.Random().sample(ranks, min(len(ranks), _MAX_LOOKUPS)):
            with suppress(mpi.Exception):
                yield mpi.Lookup_name(_name(rank))


def _name(key: int | str) -> str:
    return f"paropt-ended-{key}"


def _file(mpi: Any) -> Path | None:
    if not (_is_launched_world(mpi) and launcher_env.is_srun(os.environ)):
        return None
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    step = "-".join(os.environ.get(name, "0") for name in _STEP)
    return Path(cache, "paropt-hpc", "ended", step)


def _has_name_service(mpi: Any) -> bool:
    is_mpiexec = launcher_env.number(launcher_env.own(os.environ), _MPIEXEC) is not None
    if not (_is_launched_world(mpi) and is_mpiexec):
        return False
    # With another handler, an unknown name may abort the job.
    handlers = [comm.Get_errhandler() for comm in (mpi.COMM_WORLD, mpi.COMM_SELF)]
    returns = all(handler == mpi.ERRORS_RETURN for handler in handlers)
    for handler in handlers:
        handler.Free()
    return returns


def _is_launched_world(mpi: Any) -> bool:
    """Spawned processes share the launcher of their parents, but number their ranks anew."""
    return bool(mpi.COMM_WORLD.size > 1 and mpi.Comm.Get_parent() == mpi.COMM_NULL)


def _process_start() -> float:
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")
