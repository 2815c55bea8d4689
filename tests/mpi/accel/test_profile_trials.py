"""The trials of --profile: few, the same on all ranks, and without an effect on the program."""

import itertools
import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.accel import Intracomm, profile, profile_trials
from paropt_hpc.accel.profile_records import NO_SAVING, ROUNDED, Kind, Times
from paropt_hpc.accel.profile_report import verdict
from paropt_hpc.comm.core.zero_skipping import ZeroSkipping
from paropt_hpc.comm.network.cost_model import Shape

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]


@pytest.fixture
def records(monkeypatch):
    monkeypatch.setattr(Intracomm, "_call_profile", made := profile.Profile())
    monkeypatch.setattr(profile, "is_first_rank", lambda: True)
    monkeypatch.setattr(profile_trials, "_begun", itertools.count())
    return made.records


@pytest.fixture
def fast(world):
    made = Intracomm(world).Dup()
    yield made
    made.Free()


def tried(records):
    return sum(len(sums.trials) for sums in records.sums.values())


@pytest.mark.parametrize("link", ["", "100Gbit"])
def test_ranks_at_different_sites_try_the_same_sums(fast, records, monkeypatch, link):
    monkeypatch.setenv("PAROPT_LINK", link)
    values, counts = np.random.default_rng(0).integers(1 << 40, size=30_000).astype(float), []
    for step in range(8):
        x = values.copy()
        if step % fast.size == fast.rank:
            Intracomm(fast).Allreduce(MPI.IN_PLACE, x)
        else:
            fast.Allreduce(None, x)
        np.testing.assert_array_equal(x, fast.size * values)
        counts.append(tried(records))
    assert counts == [0, 1, 1, 1, 1, 1, 2, 2]


def test_changing_sizes_get_few_trials():
    schedule, sizes = (
        profile_trials.Schedule(),
        np.geomspace(1 << 16, 1 << 26, 5000, dtype=int).tolist(),
    )
    assert 10 <= sum(schedule.is_due(Kind(size.bit_length(), 2)) for size in sizes) <= 20


def test_a_kind_has_five_turns_but_only_one_after_twelve_trials():
    schedule = profile_trials.Schedule()
    turns = [[n for n in range(1, 600) if schedule.is_due(Kind(form, 2))] for form in range(4)]
    assert turns == [[2, 7, 24, 81, 250], [2, 7, 24, 81, 250], [2, 7], [2]]


def test_a_long_array_is_sampled_in_whole_blocks_from_all_over_it():
    assert profile_trials.sample_of(np.empty(2_000_000, "f")).shape == (1, 2_000_000)
    sample = profile_trials.sample_of(np.arange(64 * 320 * 128 + 1000, dtype="f"))
    assert sample.shape == (64, 244 * 128)  # the most blocks within 8 MB
    assert sample[:, 0].tolist() == [320 * 128 * piece for piece in range(64)]


def sum_on_three_nodes(rtol, rule=ZeroSkipping.ZERO_WORDS):
    """Return a sum of 400 kB, in which the mean of the 12 ranks is half of this rank's figures."""
    lane = SimpleNamespace(skipping=rule)
    comm = SimpleNamespace(
        size=12,
        shape=Shape(12, 3, 4, 1, shares_memory=True),
        network=None,
        allreduce=lambda own, op: own / 2,
        transport=SimpleNamespace(lane=lane, cached=lambda make: make()),
    )
    source, out = ((np.arange(100_000) < filled).astype("f") for filled in (15_000, 45_000))
    summed = profile_trials.Sum(comm, source, out, rtol, "buffer")
    assert summed.prepare() is None
    return summed


def test_the_volume_of_a_sum_has_this_rank_and_the_mean():
    assert sum_on_three_nodes(0).volume(600, 1800) == ((4e5, 1e5, 600, 1800, 300, 900), False)
    assert sum_on_three_nodes(1e-4, ZeroSkipping.NEVER).volume(600, 0)[0].filled == 2e5
    # The terms and the result have a mean of 120 kB without zeros, so a rank would send 20 kB.
    for sent, has_saved in (35_990, True), (36_010, False):
        volume, saved = sum_on_three_nodes(1e-4).volume(sent, 0)
        assert (volume.filled, saved) == (60_000, has_saved)


def test_no_rank_tries_once_one_has_had_enough(fast, records, monkeypatch):
    monkeypatch.setattr(
        profile_trials, "_begun", itertools.count(profile_trials.MAX_TRIALS * fast.rank)
    )
    for _ in range(2):
        fast.allreduce(np.ones(10_000))
    assert tried(records) == 0


def test_a_trial_copies_16_mb_of_a_longer_array(fast, records):
    x, y = np.ones((2, 2_500_000))
    fast.Allreduce(x, y)
    tracemalloc.start()
    fast.Allreduce(x, y)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert (tried(records), x.max(), y.min()) == (1, 1, fast.size)
    assert peak < 16 << 20


def test_a_trial_stays_out_of_the_seconds(fast, records, monkeypatch):
    now = [0]

    def trial(summed, pause):
        now[0] += 100
        return Times(1, 1, 1)

    monkeypatch.setattr(profile, "perf_counter", lambda: now[0])
    monkeypatch.setattr(profile_trials, "_trial", trial)
    fast.allreduce(np.ones(10_000))
    records.rows.clear()
    fast.allreduce(np.ones(10_000))
    assert (records.whole().seconds, records.whole().measuring) == (0, 100)


TERMS = {
    "noise": lambda x: x,
    "mostly zeros": lambda x: np.where(x > 2.5, x, 0),
    "spectrum": lambda x: x * np.arange(1, 129, dtype="f") ** -3,
}


@pytest.mark.parametrize("name", TERMS)
def test_a_sum_is_listed_as_rounded_only_if_that_saves_bytes(fast, records, monkeypatch, name):
    monkeypatch.setenv("PAROPT_LINK", "100Gbit")
    noise = np.random.default_rng(fast.rank).standard_normal((1024, 128), "f")
    Intracomm(fast, rtol=1e-4).allreduce(TERMS[name](noise))
    assert [key.route for key in records.rows] == [ROUNDED if name == "noise" else NO_SAVING]


@pytest.mark.parametrize("rtol", [0, 1e-4])
@pytest.mark.parametrize(("first", "later"), [(1, 1), (0.05, 0.05), (0.05, 1), (1, 0.05)])
def test_the_verdict_sees_the_zeros_of_the_whole_run(
    fast, records, monkeypatch, first, later, rtol
):
    monkeypatch.setenv("PAROPT_LINK", "100Gbit")
    comm, rng = Intracomm(fast, rtol=rtol), np.random.default_rng(fast.rank)
    for step in range(6):  # only the second has a trial
        x = rng.standard_normal(60_000, "f")
        x[int(x.size * (first if step < 2 else later)) :] = 0
        comm.Allreduce(MPI.IN_PLACE, x)
    text = "\n".join(verdict(records, 1))
    assert ("Skipping zeros sent" in text) == (min(first, later) < 1)
    assert ("much sparser" in text, "much denser" in text) == (first < later, first > later)
    assert ("% of" in text) == (first == later)
    if not rtol:
        (sums,) = records.sums.values()
        assert sums.volume.sent == records.whole().sent
        assert sums.volume.sent + sums.volume.skipped == 6 * (2 - 2 / fast.size) * x.nbytes


def test_the_zeros_that_only_other_ranks_skip_count_too(fast, records, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "100Gbit")
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", str(fast.rank))
    fast.Allreduce(MPI.IN_PLACE, np.zeros(30_000))
    line = verdict(records, 1)[0]
    assert line.startswith("Skipping zeros sent")
    assert line.endswith("as a mean over the ranks.") == (fast.rank == 0)
