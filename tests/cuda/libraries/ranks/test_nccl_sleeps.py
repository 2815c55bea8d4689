"""A GPU idles from the end of its work until the host wakes up, so the host sleeps briefly."""

import time
from types import SimpleNamespace

import cupy
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm.core import polling
from paropt_hpc.comm.gpu import nccl

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.parametrize("options", [{}, {"topology": "ring", "overlap": True}], ids=str)
def test_short_sleeps_for_two_seconds_and_then_long_ones(options, comm, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "1")
    (average := Averager(comm, **options))(vector := cupy.ones(64, "f4"))
    clock, sleeps, has_reached = SimpleNamespace(now=0.0), [], nccl.Nccl._has_reached

    def ends_late(route, event):
        """Let the first wait for the GPU last for three seconds, on a clock of our own."""
        if not clock.now:
            patch.setattr(polling, "Stopwatch", lambda: SimpleNamespace(read=lambda: clock.now))
            patch.setattr(polling, "drive_mpi", float)
            patch.setattr(polling, "time", SimpleNamespace(sleep=sleep))
        clock.now += 2e-3
        if clock.now < 3:
            return False
        return has_reached(route, event)

    def sleep(seconds):
        if clock.now < 3:
            sleeps.append((clock.now, seconds))
        time.sleep(seconds * (clock.now >= 3))

    with monkeypatch.context() as patch:
        patch.setattr(nccl.Nccl, "_has_reached", ends_late)
        average(vector)
    average.finish(vector)
    assert {seconds for now, seconds in sleeps if now < 2} == {2e-5}
    assert {seconds for now, seconds in sleeps if now > 2} == {2e-3}
