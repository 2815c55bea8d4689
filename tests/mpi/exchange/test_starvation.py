"""The warnings of a starved array and of clipped means come once, and only with a cause."""

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.exchange._starvation import Starvation

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.parametrize(
    ("options", "first", "unit", "warns"),
    [
        ({"density": 0.04}, 5000, 1e-3, True),
        ({"density": 0.04}, 5000, 1e-200, True),
        ({"density": 0.04}, 5000, 0.5, False),
        ({"density": 0.04}, 5000, 0, False),
        ({"bits": 4}, 5000, 1e-5, True),
        ({"bits": 4}, 5120, 1e-5, False),
    ],
)
def test_a_small_array_beside_a_large_one(world, caplog, options, first, unit, warns):
    average, random = Averager(world, **options), np.random.default_rng(world.rank)
    for _ in range(90):
        average([random.normal(size=first), random.normal(0, unit, (5, 8))])
    assert caplog.text.count("starves arrays[1]") == (warns and world.rank == 0)


@pytest.mark.parametrize("has_tensors", [False, True])
def test_a_bias_before_a_normalization_has_nothing_to_learn(has_tensors):
    watch = Starvation({"w": (50, 99), "b": (50,)}, None, 4, 0, has_tensors)
    gradient = np.r_[np.ones(4950), np.full(50, 1e-4)]
    for _ in range(8):
        watch.look(gradient)
        has_warned = watch.judge(gradient, "bits=4")
    assert has_warned != has_tensors


@pytest.mark.parametrize("arrives", [False, True])
def test_an_array_that_arrives_late_does_not_starve(arrives):
    watch = Starvation({"large": (5000,), "small": (5, 8)}, 0.04, None, 0, False)
    gradient = np.r_[np.ones(5000), np.full(40, 1e-4)]
    for step in range(8):
        watch.look(gradient)
        has_warned = watch.judge(gradient * (arrives and step == 7), "density=0.04")
    assert has_warned != arrives


@pytest.mark.parametrize(
    ("options", "every", "warns"),
    [
        ({"density": 0.04}, 1, True),
        ({"density": 0.04}, 3, False),
        ({"bits": 1}, 1, False),  # in its warm-up
        ({"bits": 2, "hierarchical": True}, 1, False),  # exact on one node
    ],
)
def test_clipping(world, caplog, options, every, warns):
    average = Averager(world, **options)
    for step in range(100):
        average(np.ones((64, 64), "f4"))
        average.note_clipping(1 if step % every else 0.5)
    assert caplog.text.count("clipping") == (warns and world.rank == 0)
