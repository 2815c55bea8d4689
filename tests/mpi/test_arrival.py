"""A rank may come late to the making of a communicator."""

import importlib
import time

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core import startup_barrier


@pytest.mark.mpi(min_size=2)
def test_a_rank_that_is_later_than_the_timeout_causes_only_a_warning(monkeypatch, caplog):
    importlib.import_module("mpi4py.futures")  # which alone starts no pool
    monkeypatch.setenv("PAROPT_TIMEOUT", "60")
    world, hours = MPI.COMM_WORLD, iter(range(0, 10**12, 3600))

    class Clock:
        monotonic = hours.__next__

        @staticmethod
        def sleep(seconds):
            if world.rank == 0 and caplog.records and not sent:
                sent.append(world.send(None, 1))
            time.sleep(seconds)

    sent = []
    monkeypatch.setattr(startup_barrier, "time", Clock)
    if world.rank == 1:
        world.recv(source=0)  # until rank 0 has warned
    with Communicator(world) as comm:
        comm.allreduce(ones := np.ones(1))
    assert ones == world.size
    assert world.rank or caplog.text.count("have made this call within 60 s") == 1
