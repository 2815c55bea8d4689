"""Requests that fail, wait for an emulated link, or are left open."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce import dense_reducer
from paropt_hpc.comm.transfers import point_to_point
from paropt_hpc.errors import CollectiveTimeout

pytestmark = pytest.mark.mpi(min_size=2)


def test_a_timeout_on_the_thread_of_an_emulated_link_ends_the_communicator(world, monkeypatch):
    def time_out(_):
        raise CollectiveTimeout("rank 9 is late")

    monkeypatch.setenv("PAROPT_LINK", "1Gbit")
    comm = Communicator(world)
    monkeypatch.setattr(dense_reducer, "sleep_until", time_out)
    request = comm.iallreduce(np.ones(3))
    with pytest.raises(CollectiveTimeout, match="rank 9"):
        request.wait()
    assert comm.transport.failed
    world.Barrier()
    comm.abandon()


def test_a_send_outlasts_the_looks_for_failures(world, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "1Gbit,20ms")
    monkeypatch.setattr(point_to_point, "_LOOK_SECONDS", 0.001)
    with Communicator(world) as comm:
        request = comm.irecv(arrived := np.empty(1))
        comm.send(np.full(1, 7.0), (comm.rank + 1) % comm.size)
        request.wait()
    assert arrived == 7


def test_a_release_does_not_wait_for_a_message_that_never_comes(world):
    comm = Communicator(world)
    request = comm.irecv(np.empty(1))
    assert not request.done()
    world.Barrier()
    comm.release()
    assert comm.transport.failed
