"""Blocking collectives of one communicator take one thread at a time."""

import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager, Replica
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.topology import make
from paropt_hpc.errors import RankFailed
from paropt_hpc.train import SGD, AllReduce, Gossip

WORLD = MPI.COMM_WORLD
pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(WORLD.size == 1, reason="expected: needs two ranks"),
]
CALLS = {
    "allreduce": lambda comm: comm.allreduce,
    "broadcast": lambda comm: lambda x: comm.broadcast(x, 1),
    "averager": Averager,
    "gossip": lambda comm: Averager(comm, topology="ring"),
    "replica": lambda comm: Replica(AllReduce(comm), np.ones((9, 1))).step,
    "gossiping replica": lambda comm: (
        Replica(Gossip(comm, SGD(0.1), make("ring", comm.size)), np.ones((9, 1))).step
    ),
}


@pytest.mark.parametrize("backend", [None, "reference"])
@pytest.mark.parametrize("name", CALLS)
def test_both_threads_and_the_other_ranks_are_told_of_dup(name, backend):
    comm = Communicator(WORLD, backend=backend, timeout=30)
    calls = [CALLS[name](comm) for _ in range(2)]
    for call in calls:
        call(np.ones((9, 1)))
    WORLD.Barrier()
    if comm.rank == 0:
        with ThreadPoolExecutor(2) as pool:
            for one in [pool.submit(call, np.ones((9, 1))) for call in calls]:
                assert "comm.Dup()" in str(one.exception())
    WORLD.Barrier()
    if comm.rank > 0:
        with pytest.raises(RankFailed, match=r"comm\.Dup\(\)"):
            comm.recv(np.ones(1), 0)
    WORLD.Barrier()
    comm.abandon()


@pytest.mark.parametrize("backend", [None, "reference"])
def test_threads_take_turns_and_messages_pass_a_blocked_one(backend):
    with Communicator(WORLD, backend=backend) as comm, ThreadPoolExecutor(1) as pool:
        average = Averager(comm)
        assert average(1.0) == pool.submit(average, 1.0).result() == average(1.0) == 1
        pool.submit(lambda: comm.split(0).free()).result()
        comm.barrier()
        if comm.rank == 1:
            comm.recv(np.ones(1), 0)
        pending = pool.submit(average, 2.0)
        if comm.rank == 0:
            time.sleep(0.05)
            comm.send(np.ones(1), 1)
        assert pending.result() == 2


def test_gossip_and_a_mean_may_run_at_once():
    with Communicator(WORLD) as comm, ThreadPoolExecutor(1) as pool:
        gossip, average = Averager(comm, topology="ring"), Averager(comm)
        assert gossip(1.0) == average(1.0) == 1
        if comm.rank == 0:
            pending = pool.submit(gossip, 1.0)
            time.sleep(0.05)
        assert average(100.0) == 100
        assert (pending.result() if comm.rank == 0 else gossip(1.0)) == 1


def test_a_thread_that_has_just_entered_a_native_call_is_told_of_dup_too():
    """The second thread may give the communicator up before the first has sent anything."""
    transport = (comm := Communicator(WORLD, backend="native")).transport
    entered = transport.entries.barrier
    WORLD.Barrier()
    for call in transport.refuse_thread, entered:
        with pytest.raises(RuntimeError, match=r"comm\.Dup\(\)"):
            call()
    WORLD.Barrier()
    comm.abandon()
