"""Chooses what carries the messages of `PeriodicSync` and the hooks: MPI, or else gloo."""

import os
import weakref
from dataclasses import dataclass
from datetime import timedelta

import torch.distributed as dist

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import MPIMismatchError, MPINotFoundError
from paropt_hpc.torch import _private, launcher, timeouts, work
from paropt_hpc.torch.gloo import GlooCommunicator
from paropt_hpc.torch.process_group import ParoptProcessGroup, paropt_group
from paropt_hpc.torch.rendezvous import wait_for_all_ranks

__all__ = ["Connection", "connect"]


@dataclass(frozen=True)
class Connection:
    """The communicator of a process group, and the sequence that orders its collectives."""

    comm: Communicator
    sequence: work.Sequence

    def rank(self) -> int:
        """Return the rank in the group."""
        return self.comm.rank


_without_mpi: weakref.WeakKeyDictionary[dist.ProcessGroup, Connection] = weakref.WeakKeyDictionary()


def connect(group: dist.ProcessGroup | None = None) -> Connection:
    """Return the connection among the ranks of `group`, by default all; collective."""
    group = dist.group.WORLD if group is None else group
    if group is None or _has_mpi(group):
        ranks = paropt_group(group)
        return Connection(ranks.comm, ranks.sequence)
    if group not in _without_mpi:
        seconds = timeouts.seconds(_timeout(group))
        comm = GlooCommunicator(_private.store_of(group), group.rank(), group.size(), seconds)
        _without_mpi[group] = Connection(comm, work.Sequence(work.Threads.SPARE_CORE))
    return _without_mpi[group]


def _timeout(group: dist.ProcessGroup) -> timedelta:
    """Return the timeout that the script has chosen, else torch's default for the host."""
    found = _private.timeout_of(group)
    if found is None or found == dist.constants.default_pg_nccl_timeout:
        return dist.constants.default_pg_timeout
    return found


def _has_mpi(group: dist.ProcessGroup) -> bool:
    """Return whether MPI joins these ranks; starts it only if its launcher has started them."""
    if isinstance(group, ParoptProcessGroup) or isinstance(dist.group.WORLD, ParoptProcessGroup):
        return True
    if "TORCHELASTIC_RUN_ID" in os.environ or not _private.is_registered():
        return False
    launched = int(launcher.ranks(os.environ).get("WORLD_SIZE", 0))
    # MPI starts on all ranks at once, and those outside the group may never come here.
    if not launched == group.size() == dist.get_world_size():
        return False
    try:
        return wait_for_all_ranks(_timeout(group)).size == launched
    except (MPINotFoundError, MPIMismatchError):
        return False
