"""Creates process groups for ``init_process_group("paropt")`` and ``new_group``."""

import atexit
import functools
import os
import shlex
import sys
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record

from paropt_hpc._util.affinity import cores_per_rank
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout, ConfigError, RankFailed, on_every_rank
from paropt_hpc.torch.backend import timeouts
from paropt_hpc.torch.backend.abort import end_all_after_exceptions
from paropt_hpc.torch.backend.process_group import ParoptProcessGroup
from paropt_hpc.torch.backend.rendezvous import job, wait_for_all_ranks
from paropt_hpc.torch.backend.work import Sequence, Threads

_EXIT_WINDOW = 2.0  # seconds within which the scripts of all ranks usually end
_groups: weakref.WeakSet[ParoptProcessGroup] = weakref.WeakSet()
_outside: list[Communicator] = []
_all_ranks: list[Communicator] = []
"""The communicator of all ranks, in torch's order; empty before the first group."""


def create(options: Any, backend_options: Any = None) -> ParoptProcessGroup:
    """Create the process group of some ranks; collective over these ranks.

    The list of ranks in torch's `options` is empty for the group of all ranks. `backend_options`
    are the script's ``pg_options``, for the backends of other devices.
    """
    ranks = list(options.global_ranks_in_group)
    if not _all_ranks:
        wait_for_all_ranks(options.timeout)
    if not ranks or not _all_ranks:
        _initialise(*((options.group_rank, options.group_size) if not ranks else _world(ranks)))
    all_ranks = _all_ranks[0]
    all_ranks.timeout = timeouts.seconds(options.timeout)  # the new group inherits it
    all_ranks.report_waits(timeouts.NOTICE_SECONDS)
    whole = len(ranks) in (0, all_ranks.size)
    comm = all_ranks.split(0, options.group_rank) if whole else all_ranks.subgroup(ranks)
    members = "" if ranks in ([], list(range(all_ranks.size))) else f"the group {ranks}"
    comm.report_waits(timeouts.NOTICE_SECONDS, members)
    group = ParoptProcessGroup(comm, options.store, Sequence(_threads()))
    _groups.add(group)
    group.others.connect(options, backend_options)
    return group


def interrupt_at_exit(comm: Communicator) -> None:
    """End the waits of other ranks on a communicator outside the groups if this script ends.

    It also reports long waits, as those of the groups do.
    """
    comm.report_waits(timeouts.NOTICE_SECONDS, "the ranks that exchange with it")
    _outside.append(comm)


def _initialise(rank: int, size: int) -> None:
    """Start the backend: order all ranks as torch does; collective over all ranks."""
    record(_check_launcher)(size)  # torchrun prints a recorded error last
    ranks = job()
    given = [int(number) for number in ranks.gather_scalars(rank)]
    if sorted(given) != list(range(size)):
        error = ConfigError(
            f"the processes must have the ranks 0 to {size - 1}, got {given}; do not set RANK by "
            "hand: the launcher does"
        )
        raise on_every_rank(error)
    if _all_ranks and _all_ranks[0] is not ranks:
        _all_ranks[0].release()
    _all_ranks[:] = [ranks if given == list(range(size)) else ranks.split(0, rank)]
    _threads()
    if "OMP_NUM_THREADS" not in os.environ:  # by default each rank uses all cores of the node
        torch.set_num_threads(min(torch.get_num_threads(), max(1, cores_per_rank(job().node_size))))
    if size > 1:
        end_all_after_exceptions()
        atexit.unregister(_announce_exit)  # of an earlier start
        atexit.register(_announce_exit)


def _world(ranks: list[int]) -> tuple[int, int]:
    """Return rank and size if the group of all ranks has another backend."""
    if len(ranks) < dist.get_world_size():
        raise ConfigError(
            f"the first group of the backend paropt must have all ranks, got {ranks}; call "
            'new_group(backend="paropt") on all ranks before'
        )
    return dist.get_rank(), dist.get_world_size()


def _check_launcher(size: int) -> None:
    """Raise a ConfigError unless the processes are the ranks of one MPI job."""
    if size > 1 and ("TORCHELASTIC_RUN_ID" in os.environ or job().size == 1):
        program = shlex.join(["python", *_program()])
        raise ConfigError(
            f"the backend paropt needs {size} processes that MPI has started, but these were "
            'started by torchrun or one by one; use "gloo" or "nccl", on which PeriodicSync and '
            f"the hooks also work, or start them with: mpiexec -n {size} {program}"
        )
    if job().size != size:
        error = ConfigError(
            f"the script asks for world_size={size}, but the launcher has started {job().size} "
            "ranks; leave world_size out, or start that many ranks"
        )
        raise on_every_rank(error)


def _program() -> list[str]:
    """Return the arguments with which ``python`` was started."""
    module = getattr(sys.modules["__main__"], "__spec__", None)
    if module is not None and sys.argv[0].endswith(".py"):
        return ["-m", module.name.removesuffix(".__main__"), *sys.argv[1:]]
    return sys.argv


@functools.cache
def _threads() -> Threads:
    """Return how asynchronous collectives run here; the first call is collective over all ranks."""
    if job().size == 1:
        return Threads.NONE  # no collective has to wait
    from mpi4py import MPI

    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        return Threads.NONE
    spare = (job().gather_scalars(cores_per_rank(job().node_size)) >= 2).all()
    return Threads.SPARE_CORE if spare else Threads.SHARED_CORE


def _announce_exit() -> None:
    """Tell ranks that wait for this one that its script has ended, for example by ``sys.exit``."""
    from mpi4py import MPI

    if MPI.Is_finalized():
        return
    ranks = job()
    ranks.timeout = _EXIT_WINDOW
    try:
        ranks.barrier()
    except (CollectiveTimeout, RankFailed):
        for comm in [*(group.comm for group in _groups), *_outside]:
            comm.interrupt("its script has ended before the others")
