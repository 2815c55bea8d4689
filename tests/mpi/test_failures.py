"""One rank interrupts a communicator: the others stop waiting, and the job continues."""

import time

import numpy as np
import pytest

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.errors import RankFailed
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import message

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.sanitized]

LONG = 400_000


def exchange_often(comm):
    """Exchange in a ring until the failure has reached every rank through its neighbours."""
    for _ in range(comm.size):
        comm.neighbor_exchange(np.zeros(4), topology.ring(comm.size))


WAYS = {
    "short": lambda comm: comm.allreduce(np.zeros(4), "sum"),
    "shared": lambda comm: comm.allreduce(np.zeros(LONG), "sum"),
    "ring": lambda comm: comm.allreduce(np.zeros(LONG), "sum", "ring"),
    "started": lambda comm: comm.iallreduce(np.zeros(LONG), "sum", "ring").wait(),
    "mpi": lambda comm: comm.allreduce(np.zeros(4), "sum", "mpi"),
    "barrier": lambda comm: comm.barrier(),
    "broadcast": lambda comm: comm.broadcast(np.zeros(4), comm.size - 1),
    "sparse": lambda comm: sparse_allreduce(comm, message.encode(None, np.ones(4), 4), np.zeros(4)),
    "neighbours": exchange_often,
    "mailbox": lambda comm: Mailbox(comm).receive(comm.size - 1, 5, np.zeros(4)),
}


def fail_on_the_last_rank(world, comm, way, late):
    """Return the faults of this rank."""
    comm.iallreduce(np.zeros(4), "sum").wait()  # a collective call starts its thread
    world.Barrier()
    last = comm.size - 1
    time.sleep(0.1 * (late == (comm.rank == last)))
    if comm.rank == last:
        comm.interrupt("no such luck")
    else:
        got = "nothing"
        try:
            way(comm)
        except RankFailed as caught:
            got = str(caught)
        if got != f"rank {last} of this communicator has failed: no such luck":
            return [f"rank {comm.rank} got: {got}"]
    with pytest.raises(RuntimeError, match="has failed; make a new one"):
        comm.barrier()
    comm.free()
    return []


@pytest.mark.medium
@pytest.mark.parametrize("late", [True, False])
@pytest.mark.parametrize("way", WAYS)
def test_a_failure_ends_current_and_later_waits(world, report_faults, way, late):
    """Over shared memory and messages; the rank fails before or after the others wait."""
    comm = Communicator(world, check=False, timeout=60)
    report_faults(fail_on_the_last_rank(world, comm, WAYS[way], late))


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"node_size": 1}, {"backend": "reference"}], ids=str)
@pytest.mark.parametrize("way", ["short", "ring", "barrier", "neighbours"])
def test_a_failure_ends_waits_of_other_transports(world, report_faults, way, options):
    comm = Communicator(world, check=False, timeout=60, **options)
    report_faults(fail_on_the_last_rank(world, comm, WAYS[way], late=True))


@pytest.mark.medium
def test_other_communicators_keep_working(world, report_faults):
    with Communicator(world) as outer:
        for trial in range(20):
            comm = Communicator(world, check=False, timeout=60)
            faults = fail_on_the_last_rank(world, comm, WAYS["shared"], late=False)
            total = np.full(LONG, trial)
            outer.allreduce(total, "sum")
            faults += [] if (total == trial * outer.size).all() else ["wrong sum"]
            report_faults(faults)


@pytest.mark.mpi(min_size=3)
@pytest.mark.ranks(3)
def test_a_refused_notice_does_not_stop_the_others(world):
    from mpi4py import MPI

    class Refusing(MPI.Intracomm):
        def Isend(self, buffer, dest, tag=0):
            if (dest, tag) == (1, Tag.FAILURE):
                raise MPI.Exception(MPI.ERR_OTHER)
            return super().Isend(buffer, dest, tag)

    comm = Communicator(Refusing(world))
    world.Barrier()
    if world.rank == 0:
        comm.interrupt("no such luck")
    elif world.rank == 1:
        comm.transport.fail()  # as if it were dead
    else:
        with pytest.raises(RankFailed, match=r"rank 0 .* no such luck"):
            comm.barrier()
    world.Barrier()
    comm.free()
