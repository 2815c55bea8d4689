"""Other ranks are refused where they would lose a rank's own values, and nowhere else."""

import json
import random
import re
from contextlib import closing

import numpy as np
import pytest
from checkpoint_states import first_ranks, sizes

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.checkpointing import checkpointer as module
from paropt_hpc.errors import ConfigError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]


def part(rank, size, dtype=float):
    return np.array_split(np.arange(60, dtype=dtype), size)[rank]


def noise(*seeds):
    return np.random.default_rng(seeds).normal(size=40)


def model(steps):
    return np.full(5, 1.0 * steps)


# Each takes the rank, the number of ranks and the steps taken.
OF_ANY_LOOP = {
    "field": lambda r, n, t: part(r, n) * 0.9**t,
    "field with a halo": lambda r, n, t: np.pad(part(r, n), 1) + t,
    "cells that are on or off": lambda r, n, t: (part(r, n, int) + t) % 7 == 0,
    "spins": lambda r, n, t: (part(r, n, np.int8) + t) % 7,
    "blocks in a list": lambda r, n, t: [np.full(2, k + t / 2) for k in range(r, 12, n)],
    "blocks by their number": lambda r, n, t: {k: np.full(2, k + t / 2) for k in range(r, 12, n)},
    "particles that have moved": lambda r, n, t: noise(r, t)[: 20 + r * t],
    "walkers": lambda r, n, t: noise(r) + t,
}
OF_A_SIMULATION = {
    "walkers from one point": lambda r, n, t: 1 + noise(r) * t,
    "hits": lambda r, n, t: (5 + r) * t,
    "histogram": lambda r, n, t: np.full(4, (5 + r) * t),
    "distinct integers": lambda r, n, t: part(r, n, int) + t,
}
RIGHT = {
    "own data": lambda r, n, t: np.pad(part(r, n), 1, "edge"),
    "own data of one size": lambda r, n, t: noise(r),
    "order of samples": lambda r, n, t: np.random.default_rng([r, t]).permutation(60 // n),
    "batch statistics": lambda r, n, t: 1 + noise(r) * t,
    "replay buffer": lambda r, n, t: [(noise(r, k), k) for k in range(t + r * t)],
    "metrics": lambda r, n, t: (r * t / 7, 100 * r + t),
}


def resumed(world, folder, monkeypatch, change, state_of, *, averages=False, knows_start=True):
    """Return the error, or else the states of the new ranks."""
    found = None
    if not knows_start:  # as in the checkpoints of 0.16.0
        monkeypatch.setattr(module, "STARTS", "unknown")
    for size, steps in zip(sizes(change, world.size), (3, 0), strict=True):
        with first_ranks(world, size) as comm:
            if comm:
                monkeypatch.setattr(module, "_all_ranks", lambda comm=comm: comm)
                with closing(Checkpointer(folder, *[Averager(comm)] * averages)) as own:
                    try:
                        found = own.restore(state_of(comm.rank, size, 0))
                    except ConfigError as error:
                        found = error
                    if steps:
                        own.step(state_of(comm.rank, size, steps))
                        own.save()
    return world.allgather(found)[:size]


@pytest.mark.parametrize("beside", ["nothing", "model", "Averager"])
@pytest.mark.parametrize("name", OF_ANY_LOOP)
def test_a_field_is_refused_on_all_ranks_and_stays(world, folder, monkeypatch, name, beside):
    def state(rank, size, steps):
        return {"u": OF_ANY_LOOP[name](rank, size, steps), "w": model(steps * (beside == "model"))}

    for error in resumed(world, folder, monkeypatch, "fewer", state, averages=beside == "Averager"):
        assert isinstance(error, ConfigError)
        assert re.search(r"its own state\['u'\].*redistribute", str(error))
        assert "state['w']" not in str(error)
    assert len(Checkpointer.read_ranks(folder)) == world.size


@pytest.mark.parametrize("name", OF_A_SIMULATION)
def test_without_a_model_any_own_value_counts(world, folder, monkeypatch, name):
    def state(rank, size, steps):
        return OF_A_SIMULATION[name](rank, size, steps), np.arange(9.0), np.random.default_rng(rank)

    for error in resumed(world, folder, monkeypatch, "fewer", state):
        assert "its own state[0], which" in str(error)


@pytest.mark.parametrize("knows_start", [True, False])
@pytest.mark.parametrize("change", ["fewer", "more"])
@pytest.mark.parametrize("changes", [False, True])
def test_only_a_shard_that_has_changed_is_refused(
    world, folder, monkeypatch, changes, change, knows_start
):
    def state(rank, size, steps):
        return np.arange(60.0)[rank::size] + steps * changes

    found = resumed(world, folder, monkeypatch, change, state, knows_start=knows_start)
    for rank, one in enumerate(found):
        if changes:
            assert "redistribute" in str(one)
        else:
            assert np.array_equal(one, state(rank, len(found), 0))


@pytest.mark.parametrize("averages", [False, True])
@pytest.mark.parametrize("name", RIGHT)
def test_a_data_parallel_training_resumes(world, folder, monkeypatch, name, averages):
    def state(rank, size, steps):
        return model(steps), RIGHT[name](rank, size, steps)

    found = resumed(world, folder, monkeypatch, "fewer", state, averages=averages)
    for rank, (w, own) in enumerate(found):
        assert np.array_equal(w, model(3))
        assert "own data" not in name or np.array_equal(own, RIGHT[name](rank, len(found), 0))


def test_local_sgd_by_hand_takes_the_mean(world, folder, monkeypatch):
    def state(rank, _, steps):
        return noise(99) + steps * (1 + 0.1 * noise(rank)), 1 + steps * noise(rank)

    means = np.mean([state(rank, 0, 3) for rank in range(world.size)], axis=0)
    for found in resumed(world, folder, monkeypatch, "fewer", state):
        np.testing.assert_allclose(found, means)


def test_generators_and_losses_need_no_model(world, folder, monkeypatch):
    def state(rank, _, steps):
        seed = 10 * rank + steps
        generators = [np.random.default_rng(seed), np.array([0, seed], np.uint32)]
        generators += [random.Random(seed).getstate(), np.random.RandomState(seed).get_state()]
        generators += [json.loads(json.dumps(np.random.PCG64(seed).state))]
        return generators, [rank + k / 2 for k in range(steps)]

    for _, losses in resumed(world, folder, monkeypatch, "fewer", state):
        assert losses == [0, 0.5, 1]
