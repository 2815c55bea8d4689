"""A swap waits for a late rank in native code, not by polls in Python."""

import threading
import time

import numpy as np
import pytest

from paropt_hpc.comm.core.polling import Background
from paropt_hpc.comm.transfers import point_to_point

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.medium
@pytest.mark.parametrize("mode", ["foreground", "background", "hurried"])
def test_python_hardly_polls(comm, monkeypatch, mode):
    module, polls, test = comm.transport.module, [], point_to_point.Message.Test
    monkeypatch.setattr(point_to_point.Message, "Test", lambda self: polls.append(1) or test(self))
    # Only the bell can end an interval of an hour.
    idle = None if mode == "foreground" else Background(3600 if mode == "hurried" else 1e-3, module)
    if mode == "hurried":
        threading.Timer(0.05, idle.set, [True]).start()
    time.sleep(0.2 * (comm.rank == 1))
    incoming = np.empty((comm.size, 1000), np.uint8)
    comm.swap([np.full(1000, comm.rank, np.uint8)] * comm.size, list(incoming), idle=idle)
    assert incoming.mean(1).tolist() == list(range(comm.size))
    assert module is None or len(polls) < 12 * comm.size
