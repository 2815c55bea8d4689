"""Chooses what carries the messages of `PeriodicSync` and the hooks: MPI, or else gloo."""

import os
import sys
import weakref
from dataclasses import dataclass
from datetime import timedelta

import torch
import torch.distributed as dist

from paropt_hpc._util import launcher_env
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import MPIMismatchError, MPINotFoundError
from paropt_hpc.torch import private_api
from paropt_hpc.torch.autoload import _are_launched, join_launcher
from paropt_hpc.torch.backend import timeouts, work
from paropt_hpc.torch.backend.creation import interrupt_at_exit
from paropt_hpc.torch.backend.process_group import ParoptProcessGroup, paropt_group
from paropt_hpc.torch.backend.rendezvous import wait_for_all_ranks
from paropt_hpc.torch.gloo import GlooCommunicator

join_launcher()  # every part that exchanges between ranks imports this module


@dataclass(frozen=True)
class Connection:
    """The communicator of a process group, and the sequence that orders its collectives."""

    comm: Communicator
    sequence: work.Sequence

    def when_idle(self) -> Communicator:
        """Return the communicator, once the script's own collectives on it have ended."""
        self.sequence.run(lambda: None)
        return self.comm


_opened: weakref.WeakKeyDictionary[dist.ProcessGroup, Connection] = weakref.WeakKeyDictionary()


def connect(group: dist.ProcessGroup | None = None) -> Connection:
    """Return the connection among the ranks of `group`, by default all; collective."""
    group = dist.group.WORLD if group is None else group
    if group is None or isinstance(group, ParoptProcessGroup) or _is_mpi_job(group):
        ranks = paropt_group(group)
        return Connection(ranks.comm, ranks.sequence)
    if group not in _opened:
        _opened[group] = _open(group)
    return _opened[group]


def start_mpi_for_hooks(group: dist.ProcessGroup | None) -> None:
    """Start MPI now if a hook would start it later; then collective.

    On a GPU hooks run on a thread of autograd. But MPI must be ended by the thread that has started
    it, and it is the main thread that ends it.
    """
    group = dist.group.WORLD if group is None else group
    if isinstance(group, dist.ProcessGroup) and torch.cuda.is_initialized():
        _is_mpi_job(group)


def _open(group: dist.ProcessGroup) -> Connection:
    """Connect the members of a group alone; ``new_group`` would need all other ranks too."""
    if isinstance(world := dist.group.WORLD, ParoptProcessGroup):
        world.sequence.run(lambda: None)
        comm = world.comm.subgroup(dist.get_process_group_ranks(group))
        interrupt_at_exit(comm)
        return Connection(comm, world.sequence)
    seconds = timeouts.seconds(_timeout(group))
    comm = GlooCommunicator(private_api.store_of(group), group.rank(), group.size(), seconds)
    sequence = work.Sequence(work.Threads.SPARE_CORE)
    weakref.finalize(group, sequence.stop)
    return Connection(comm, sequence)


def _timeout(group: dist.ProcessGroup) -> timedelta:
    """Return the timeout that the script has chosen, else torch's default for the host."""
    found = private_api.timeout_of(group)
    if found == dist.constants.default_pg_nccl_timeout:
        return dist.constants.default_pg_timeout
    return found


def _is_mpi_job(group: dist.ProcessGroup) -> bool:
    """Return whether these are all ranks of MPI; starts it only under a launcher of its own."""
    if "TORCHELASTIC_RUN_ID" in os.environ or not private_api.is_registered():
        return False
    if group.size() < dist.get_world_size() or not _are_launched(str(group.size())):
        return False
    # Whether srun and the MPI library fit shows only in MPI_Init, which aborts if they do not.
    if launcher_env.is_srun(os.environ) and "mpi4py.MPI" not in sys.modules:
        return False
    try:
        return wait_for_all_ranks(_timeout(group)).size == group.size()
    except (MPINotFoundError, MPIMismatchError):
        return False
