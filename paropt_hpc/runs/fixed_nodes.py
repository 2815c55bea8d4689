"""Tells ``paropt run`` on how many nodes a job must continue, if its checkpoint fits no others."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from paropt_hpc._util import nfs
from paropt_hpc._util.launcher_env import number
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.runs.files import replacing

VARIABLE = "PAROPT_FIXED_NODES"  # names the file, if the job has a range of nodes
_IS_POSTPONED = ContextVar("is_postponed", default=False)


@contextmanager
def postponed(*, is_stopping: bool) -> Iterator[None]:
    """Spare the last save before a stop the comparison of the ranks; the next start makes it."""
    token = _IS_POSTPONED.set(is_stopping)
    try:
        yield
    finally:
        _IS_POSTPONED.reset(token)


def may_change(comm: Communicator) -> bool:
    """Return whether the job may yet continue on another number of nodes; collective."""
    if _IS_POSTPONED.get():
        return False
    is_open = not comm.rank and VARIABLE in os.environ and not read(Path(os.environ[VARIABLE]))
    return bool(comm.gather_scalars(is_open)[0])


def record(comm: Communicator, ranks: int) -> None:
    """Ask for the nodes on which `comm` would have so many ranks, if there are such; local."""
    nodes, rest = divmod((number(os.environ, ["SLURM_JOB_NUM_NODES"]) or 0) * ranks, comm.size)
    if comm.rank == 0 and VARIABLE in os.environ and nodes and not rest:
        # Without the file, other nodes refuse the checkpoint, which loses nothing.
        with suppress(DataError), replacing(Path(os.environ[VARIABLE])) as file:
            file.write(b"%d\n" % nodes)


@contextmanager
def asked_for_if_refused(comm: Communicator, saved: int) -> Iterator[None]:
    """Ask for the nodes of the `saved` ranks if the block raises ConfigError, on all ranks."""
    try:
        yield
    except ConfigError:
        if saved != comm.size:
            record(comm, saved)
            comm.barrier()  # the first rank that exits may end the others
        raise


def read(path: Path) -> int | None:
    """Return the number of nodes that the program has asked for."""
    with suppress(OSError, ValueError):
        nfs.refresh(path)
        return int(path.read_bytes())
    return None
