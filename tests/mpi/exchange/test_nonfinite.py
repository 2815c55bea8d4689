"""A step whose mean is not finite stays out of the later steps of an `Averager`."""

import pickle

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.averaging.wrappers import WithoutNonfinite
from paropt_hpc.comm import Communicator

pytestmark = pytest.mark.mpi(min_size=2)

TOP_K = [{"density": 0.04, "bits": 2, "warmup_steps": 0}, {"density": 0.02}]
TOP_K += [{"method": "topk", "warmup_steps": 0}]
RARE = [{"density": 0.04, "bits": 4}, {"density": 0.04, "bits": 8}, {"density": 0.6}, {"bits": 3}]
METHODS = [*TOP_K, {"bits": 2}, {"bits": 4}, {"method": "quantized"}]
METHODS += [pytest.param(one, marks=pytest.mark.medium) for one in RARE]
SCRIPTS = ["..b..", "bbb.", "mmBmm", "b." + 10 * "b" + "."]


@pytest.fixture
def comm(world):
    with Communicator(world, node_size=1 + (world.size > 2)) as made:
        yield made


def means(comm, options, script, junk=1e3, dtype="f4"):
    """Each letter is a step: finite, masked, bad, or both; or a restart from the state."""
    average, found = Averager(comm, hierarchical=True, **options), []
    good, bad = np.random.default_rng(comm.rank), np.random.default_rng(9)
    for letter in script:
        if letter == "|":
            state = pickle.loads(pickle.dumps(average.state_dict()))
            average = Averager(comm, hierarchical=True, **options)
            average.load_state_dict(state)
            continue
        is_bad = letter in "bB"
        arrays = (bad if is_bad else good).normal(0, junk if is_bad else 1, (2, 70, 61))
        if comm.rank == comm.size - 1:
            arrays[1, 3, 5] = np.inf if is_bad else 1
            arrays[0, 9, 9] = np.nan if letter in "mB" else 1
        mean = np.array(average([one.astype(dtype) for one in arrays]))
        assert np.isfinite(mean).all() == (letter == ".")
        found += [] if is_bad else [mean]
    return np.array(found)


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_later_means_do_not_depend_on_a_bad_step(comm, options, script):
    np.testing.assert_array_equal(means(comm, options, script), means(comm, options, script, 3))


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_bad_step_spoils_no_scale_of_top_k(comm, script):
    first, second = (means(comm, TOP_K[-1], script, junk) for junk in (3, 1e3))
    np.testing.assert_array_equal(first, second)


@pytest.mark.parametrize("dtype", ["f2", "f8"])
def test_other_dtypes(comm, dtype):
    first, second = (means(comm, TOP_K[0], ".b..", junk, dtype) for junk in (3, 300))
    np.testing.assert_array_equal(first, second)


def test_low_rank_compression_delivers_nothing_of_it(comm):
    assert abs(means(comm, {"bits": 1}, "..b...", 1e6)).max() < 10


@pytest.mark.parametrize("options", [*METHODS, {"bits": 1}], ids=str)
def test_further_bad_steps_lose_no_residual(comm, options):
    expected = means(comm, options, ".b....")
    np.testing.assert_array_equal(means(comm, options, ".b..b.bb."), expected)
    np.testing.assert_array_equal(means(comm, options, ".b|..|b.b|b."), expected)


@pytest.mark.parametrize("options", [*METHODS, {"bits": 1}], ids=str)
def test_a_masked_cell_keeps_the_error_feedback(comm, options, monkeypatch):
    guarded = means(comm, options, "..mm|mm")
    monkeypatch.setattr(
        WithoutNonfinite, "average_into", lambda own, *x: own.inner.average_into(*x)
    )
    np.testing.assert_array_equal(guarded, means(comm, options, "..mmmm"))


@pytest.mark.parametrize("share", [0.5, 0.9, 1])
def test_a_frequent_mask_loses_no_gradient_and_hides_no_bad_batch(comm, share):
    average, random = Averager(comm, density=0.05), np.random.default_rng(0)
    gradient, total = 1 + random.random(4096), 0
    for step in range(300):
        gradient[5] = np.nan if random.random() < share or step == 200 else 1
        mean = average(gradient * (1e6 if step == 200 else 1))
        total += mean if 100 <= step != 200 else 0
    np.testing.assert_allclose(total[6:] / 199, gradient[6:], rtol=0.2)


def test_a_bad_step_adds_no_key_to_the_state(comm):
    average = Averager(comm, **TOP_K[0])
    average(np.ones(5000))
    keys = set(average.state_dict()["state"])
    average(np.full(5000, np.inf))
    assert set(average.state_dict()["state"]) == keys
