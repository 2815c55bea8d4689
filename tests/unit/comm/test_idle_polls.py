"""A waiting rank distinguishes polls that move data from idle ones; the clock is simulated."""

import itertools
from types import SimpleNamespace

import pytest

from paropt_hpc.comm.core import polling

# Seconds of a poll on a fast core: one that finds nothing, and one that copies a fragment.
IDLE, BUSY = 1.4e-7, 5e-7


@pytest.fixture
def work_in(monkeypatch):
    """Return a function that gives the work which is found in polls of the given durations."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(polling, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setattr(polling, "_context_switches", lambda: 0)
    monkeypatch.setattr(polling, "_idle_polls", polling._IdlePolls())

    def find(*durations, times=1):
        seconds = itertools.cycle(durations)

        def probe(source, tag):
            clock.now += next(seconds)

        world = SimpleNamespace(Iprobe=probe, rank=0)
        return [polling._probe_while_busy(world) for _ in range(times)][-1]

    return find


@pytest.mark.parametrize("busy", [BUSY, 10 * BUSY])
def test_a_transfer_is_work_however_fast_its_fragments_are_copied(work_in, busy):
    work_in(IDLE, times=200)
    assert work_in(busy) == pytest.approx(polling._MAX_WORK, rel=0.05)


def test_a_first_wait_amid_a_transfer_does_not_hide_later_work(work_in):
    work_in(BUSY, times=200)
    work_in(IDLE, times=50)
    assert work_in(BUSY) == pytest.approx(polling._MAX_WORK, rel=0.05)


def test_a_first_transfer_that_outlasts_the_settling_does_not_either(work_in):
    work_in(BUSY, times=12_000)
    work_in(IDLE, times=50)
    assert work_in(BUSY) == pytest.approx(polling._MAX_WORK, rel=0.05)


def test_a_suspension_amid_a_poll_does_not_hide_later_work(work_in):
    work_in(IDLE, times=12_000)
    polling._idle_polls.include(600.0)
    assert work_in(BUSY) == pytest.approx(polling._MAX_WORK, rel=0.05)


def test_long_runs_of_short_polls_correct_the_estimate_only_once(work_in):
    work_in(100 * IDLE, times=12_000)
    work_in(10 * IDLE, times=50)
    work_in(IDLE, times=200)
    assert work_in(10 * IDLE) == 0


def test_polls_that_return_at_once_do_not_lower_a_settled_estimate(work_in):
    work_in(10 * IDLE, times=10_000)
    work_in(IDLE, times=40)
    assert work_in(10 * IDLE) == 0


@pytest.mark.parametrize(
    "durations",
    [[IDLE], [1.9 * IDLE], [IDLE, BUSY, IDLE, IDLE], [100 * IDLE, *[IDLE] * 9]],
    ids=["idle", "a slower core", "single slow polls", "cold caches"],
)
def test_noise_is_no_work(work_in, durations):
    work_in(IDLE, times=200)
    assert work_in(*durations) == 0
