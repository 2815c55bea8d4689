"""The table and the verdict of --profile, for a program whose calls take known times."""

import itertools

import numpy as np
import pytest
from fake_clock import known_times
from mpi4py import MPI

from paropt_hpc.accel import Intracomm, call_timing, communicators, profile, profile_trials
from paropt_hpc.accel.profile_records import Route, Totals
from paropt_hpc.comm import Communicator, communicator

pytestmark = pytest.mark.ranks(2, only=True)

# The calls of a trial on rank 0, of which the first warms up. Rank 1 takes three times as long, so
# the medians of the means are 1.0, 0.4 and 0.1.
LIBRARY = 9.0, 0.45, 0.5, 3.0, 0.8, 0.3
EXACT = 0.0, 0.7, 0.1, 0.15, 0.2, 2.0
ROUNDED = 5.0, 0.05, 0.01, 0.6, 0.04, 0.09


@pytest.fixture
def clock(monkeypatch):
    return known_times(monkeypatch, communicators, call_timing, profile, profile_trials)


@pytest.fixture
def vector(world):
    return np.random.default_rng(world.rank).standard_normal(125_000, "f")


@pytest.fixture
def known_costs(world, clock, vector, monkeypatch):
    """Make each rank a node, and give every part of a sum a cost."""
    library, exact, rounded = (
        itertools.cycle((1 + 2 * world.rank) * np.array(way)) for way in (LIBRARY, EXACT, ROUNDED)
    )

    def cost(term, *arguments, out=None, rtol=None):
        if term.size < vector.size:  # the figures of the profile itself
            return 0.013
        if np.shares_memory(term, vector):
            return 0.5
        return next(rounded if rtol else exact)

    def set_up(mpi, timeout):
        made = Communicator(mpi, timeout=timeout, node_size=1)
        clock.slow_down(made, "allreduce", cost)
        clock.slow_down(made, "barrier", 0.125)
        return made

    library_sum, refill = profile_trials._library_sum, profile_trials._refill
    monkeypatch.setattr(communicator, "Communicator", clock.slowed(set_up, 1.5))
    clock.slow_down(communicators, "_agreed_obstacle", 0.25)  # waits for the other rank
    monkeypatch.setattr(
        profile_trials, "_library_sum", lambda *x: clock.slowed(library_sum(*x), library)
    )
    # The pause spins until the clock has moved.
    monkeypatch.setattr(profile_trials, "_refill", clock.slowed(lambda *x: refill(*x[:2], 0), 0.7))
    monkeypatch.setattr(profile_trials, "_begun", itertools.count())


@pytest.fixture
def report(clock, monkeypatch):
    """Start a profile, and return a function that gives its lines on any rank."""
    printed = []
    monkeypatch.setattr(Intracomm, "_call_profile", made := profile.Profile())
    monkeypatch.setattr(profile, "is_first_rank", lambda: True)
    monkeypatch.setattr(profile, "notify", printed.append)

    def lines():
        made.report()
        return [" ".join(line.split()) for line in printed.pop().splitlines()]

    return lines


def run_program(world, clock, vector, rtol):
    """Compute for 14.25 s, and take 8 sums of 0.5 s, which also wait for 1.25 s."""
    comm = Intracomm(world, rtol=rtol).Dup()
    clock.sleep(14.25)
    for _ in range(8):
        comm.Allreduce(vector, np.empty_like(vector))
    comm.Free()


@pytest.mark.usefixtures("known_costs")
def test_exact_sums_are_compared_with_the_library_and_a_tolerance(world, clock, vector, report):
    run_program(world, clock, vector, rtol=0)
    (sums,) = Intracomm._call_profile.records.sums.values()
    assert sums.trials == 2 * [pytest.approx((1.0, 0.4, 0.1))]
    title, _, row, _, *verdict = report()
    assert title == (
        "the visible communication took 5.25 of 21.00 s on rank 0, and the setup of sums 1.50 s"
    )
    assert row.endswith(" 500.0 kB 8 5.250 25.0% 1.250 4.0 MB exact")
    assert verdict == [
        "Our sum is faster here: the sums took 4.000 s, and would take 10.000 s in the library.",
        "With its setup, the command has saved 4.50 s, or about 18% of a run without it.",
        "A tolerance could pay: --rtol 1e-4 on the exact sums may save about 14% of the run.",
    ]


@pytest.mark.usefixtures("known_costs")
def test_rounded_sums_are_compared_with_the_library_and_exact_ones(world, clock, vector, report):
    run_program(world, clock, vector, rtol=1e-4)
    assert report()[-3:] == [
        "Our sum is faster here: the sums took 4.000 s, and would take 40.000 s in the library.",
        "With its setup, the command has saved 34.50 s, or about 62% of a run without it.",
        "The tolerance in use has saved 12.00 s, or about 36% of a run without it.",
    ]


def test_the_calls_of_the_library_have_their_seconds_and_shares(world, clock, vector, report):
    class Observed(MPI.Intracomm):
        Barrier = clock.slowed(lambda comm: MPI.Intracomm.Barrier(comm), [0.1, 0.2, 0.9])
        Bcast = clock.slowed(lambda comm, x: MPI.Intracomm.Bcast(comm, x), [3.0, 1.0, 0.5])

    call_timing.CallTimer(Intracomm._call_profile).install([Observed])
    for _ in range(3):
        clock.sleep(2.1)
        Observed(world).Barrier()
        Observed(world).Bcast(vector)
    title, _, first, second, *_, finding = report()
    assert title == "the visible communication took 5.70 of 12.00 s on rank 0"
    assert first.endswith(" 500.0 kB 3 4.500 37.5% - - Bcast")
    assert second.endswith(" - 3 1.200 10.0% - - Barrier")
    assert finding.startswith("The costliest is Bcast at ")


@pytest.mark.parametrize(("seconds", "run"), [(3, "3.00 of 3.00"), (14, "14.00 of 10.00")])
def test_the_trials_of_several_threads_leave_a_run_its_communication(clock, report, seconds, run):
    Intracomm._call_profile.record(Route("Bcast"), 8, Totals(1, seconds, measuring=12))
    clock.sleep(10)
    assert report()[0] == f"the visible communication took {run} s on rank 0"
