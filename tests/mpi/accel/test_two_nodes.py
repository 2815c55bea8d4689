"""The options of `Intracomm` hold in later calls too, on two nodes without an emulated link."""

import os
import signal
import time
from functools import partial

import numpy as np
import pytest
import repeated_sums as sums
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc.accel import Intracomm, buffers
from paropt_hpc.accel.communicators import attached
from paropt_hpc.comm import communicator
from paropt_hpc.comm.core import message_sizes
from paropt_hpc.errors import CollectiveTimeout, RankFailed

pytestmark = pytest.mark.ranks(2, only=True)


@pytest.fixture
def accelerated(world, monkeypatch):
    """Return a function that wraps a new communicator, each of whose ranks is a node."""
    monkeypatch.setattr(communicator, "Communicator", lambda c, **own: placed(c, c.rank, **own))
    monkeypatch.setattr(message_sizes, "active_ports", list)
    for name in "LINK", "SKIP_ZEROS", "TIMEOUT":
        monkeypatch.delenv(f"PAROPT_{name}", raising=False)
    made = []

    def wrap(**options):
        made.append(world.Dup())
        return Intracomm(made[-1], **options)

    yield wrap
    for comm in made:
        comm.Free()


@pytest.mark.parametrize("rtol", [None, 0])
def test_sums_without_a_tolerance_are_exact(accelerated, rtol):
    calls = sums.repeat(accelerated(rtol=rtol))
    sums.assert_exact(calls)
    sums.assert_later_ones_take_the_shortcut(calls)


@pytest.mark.parametrize(("rtol", "most_sent"), [(1e-2, 0.2), (1e-6, 0.45)])
def test_every_sum_has_the_tolerance(accelerated, rtol, most_sent):
    sums.assert_rounded(sums.repeat(accelerated(rtol=rtol)), rtol, most_sent)


def test_each_object_of_a_handle_keeps_its_own_tolerance(accelerated):
    exact = accelerated()
    rounded = Intracomm(exact, rtol=1e-4)
    for _ in range(2):
        sums.assert_exact(sums.repeat(exact))
        sums.assert_rounded(sums.repeat(rounded), 1e-4, 0.3)


def test_a_derived_communicator_has_the_tolerance_and_its_own_shortcut(accelerated):
    for rtol in 0, 1e-4:
        sums.repeat(parent := accelerated(rtol=rtol))
        before, calls = sums.bytes_sent(parent), sums.repeat(child := parent.Dup())
        child.Free()
        assert sums.bytes_sent(parent) == before
        if rtol:
            sums.assert_rounded(calls, rtol, 0.3)
        else:
            sums.assert_exact(calls)
            sums.assert_later_ones_take_the_shortcut(calls)


def test_short_sums_stay_the_librarys_after_long_ones(accelerated):
    comm = accelerated()
    sums.assert_later_ones_take_the_shortcut(sums.repeat(comm, buffers.MIN_COUNT))
    sums.assert_left_to_the_library(sums.repeat(comm, buffers.MIN_COUNT - 1))


@pytest.mark.parametrize(("skip", "least", "most"), [("0", 1, 1), ("1", 0.01, 0.1)])
def test_every_sum_skips_zeros_unless_the_variable_forbids(
    accelerated, monkeypatch, skip, least, most
):
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", skip)
    calls = sums.repeat(accelerated(), density=0.01)
    assert all(call.error == 0 and least <= call.sent <= most for call in calls), calls
    sums.assert_later_ones_take_the_shortcut(calls)


def test_the_reference_backend_leaves_every_sum_to_the_library(accelerated, monkeypatch, capsys):
    monkeypatch.setenv("PAROPT_BACKEND", "reference")
    monkeypatch.setattr("paropt_hpc.accel.communicators._warned", set())
    sums.assert_left_to_the_library(sums.repeat(comm := accelerated(rtol=1e-4)))
    assert capsys.readouterr().err.count("left to the MPI library") == (comm.rank == 0)


def test_a_later_sum_has_the_deadline(accelerated, world, monkeypatch):
    monkeypatch.setenv("PAROPT_TIMEOUT", "70")
    sums.assert_later_ones_take_the_shortcut(sums.repeat(comm := accelerated()))
    ours = attached(comm)
    assert ours.timeout == 70
    ours.timeout = 0.1  # only now, since a rank may be slow to reach the first sums
    if comm.rank == 0:
        with pytest.raises(CollectiveTimeout, match=r"within 0\.1 s"):
            comm.Allreduce(MPI.IN_PLACE, np.ones(sums.COUNT))
    world.Barrier()
    ours.abandon()


@pytest.mark.parametrize("algorithm", ["ring", "mpi"])
def test_a_signal_handler_runs_after_the_sum(accelerated, world, monkeypatch, algorithm):
    comm, term, total, seen = accelerated(), np.ones(sums.COUNT), np.zeros(sums.COUNT), []
    comm.Allreduce(term, total)
    if algorithm == "mpi":  # as a table of paropt tune-comm may choose
        dense = attached(comm).dense_reducer
        monkeypatch.setattr(dense, "_chosen", lambda *_: "mpi")
        summing = partial(dense.run, term, "sum", "auto", total)
    else:
        summing = partial(comm.Allreduce, term, total)
    term[:] = 3
    process = world.bcast(os.getpid())
    previous = signal.signal(signal.SIGUSR2, lambda *_: seen.append(set(total)))
    try:
        world.Barrier()
        if world.rank:
            time.sleep(0.2)
            os.kill(process, signal.SIGUSR2)
            time.sleep(0.1)
        summing()
        world.Barrier()
    finally:
        signal.signal(signal.SIGUSR2, previous)
    # The library's sum follows a barrier, after which the handler may see the earlier result.
    allowed = [[{6}], [{2}]] if algorithm == "mpi" else [[{6}]]
    assert world.rank or seen in allowed


def test_a_sum_that_waits_still_hears_of_a_failed_rank(accelerated, world):
    sums.repeat(comm := accelerated())
    world.Barrier()
    if world.rank:
        attached(comm).interrupt("out of memory")
    else:
        with pytest.raises(RankFailed, match="out of memory"):
            comm.Allreduce(MPI.IN_PLACE, np.ones(sums.COUNT))
    world.Barrier()
    attached(comm).abandon()
