"""One table of states, which both classes named `Checkpointer` resume on any ranks."""

import random
from collections.abc import Callable
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

STEPS = 3


class Row(NamedTuple):
    value: Callable  # of the rank, the number of ranks and the steps taken
    rule: str  # on other ranks: "common", "generator", or one that the user names


def drawn(generator, steps):
    draw = getattr(generator, "gauss", None) or generator.standard_normal
    for _ in range(steps):  # an odd number leaves a normal variate in the state
        draw()
    return generator


def order(rank, samples, steps):
    return np.random.default_rng([rank, steps]).permutation(samples)


def adam(steps):
    moments = {i: {"step": np.array(1.0 * steps), "mean": np.ones(3) / 8} for i in range(2)}
    return {"state": moments if steps else {}, "groups": [{"betas": (0.9, 0.99), "params": [0, 1]}]}


TABLE = {
    "model": Row(lambda rank, size, steps: [np.full((2, 3), 1.0 + steps), np.ones(3)], "common"),
    "shared generator": Row(
        lambda _, size, steps: drawn(random.Random(7), steps).getstate(), "common"
    ),
    "losses": Row(lambda rank, size, steps: [1 / 2**i for i in range(steps)], "common"),
    "snapshots": Row(
        lambda rank, size, steps: [np.ones(2) * i for i in range(steps + 1)], "common"
    ),
    "growing array": Row(lambda rank, size, steps: np.arange(1.0 * steps), "common"),
    "shrinking list": Row(lambda rank, size, steps: [np.ones(2)] * (5 - steps), "common"),
    "adam": Row(lambda rank, size, steps: adam(steps), "common"),
    "best": Row(lambda _, size, steps: {"w": (np.ones(2), []), 3: {}} if steps else None, "common"),
    "statistics": Row(lambda rank, size, steps: np.full(4, 1.0 * rank * steps), "mean"),
    "walkers": Row(lambda rank, size, steps: np.full(4, 1.0 * rank + steps), "mean"),
    "own losses": Row(lambda rank, size, steps: [rank + i / 2 for i in range(steps)], "first"),
    "python": Row(lambda rank, _, steps: drawn(random.Random(rank), steps).getstate(), "generator"),
    "legacy": Row(
        lambda rank, _, steps: drawn(np.random.RandomState(rank), steps).get_state(), "generator"
    ),
    "numpy": Row(
        lambda rank, _, steps: drawn(np.random.default_rng(rank), steps).bit_generator.state,
        "generator",
    ),
    "key": Row(lambda rank, size, steps: np.array([steps, rank], np.uint32), "own"),
    "offset": Row(lambda rank, size, steps: 100 * rank + steps, "own"),
    "file": Row(lambda rank, size, steps: f"part-{rank}-{steps}", "own"),
    "order": Row(lambda rank, size, steps: order(rank, 20, steps), "own"),
    "order in a list": Row(lambda rank, size, steps: order(rank, 20, steps).tolist(), "own"),
    "order of a share": Row(lambda rank, size, steps: order(rank, 1001 // size, steps), "reset"),
    "records": Row(
        lambda rank, size, _: [(f"f{i}", i // 6) for i in range(rank, 12, size)], "reset"
    ),
    "short order": Row(
        lambda rank, _, steps: np.roll([0, *np.roll([1, 2, 3, 4], rank)], steps).tolist(), "own"
    ),
    "rows": Row(lambda rank, size, _: np.arange(60.0)[rank::size], "reset"),
    "uneven rows": Row(lambda rank, size, _: np.arange(61.0)[rank::size], "reset"),
}


RULES = {name: row.rule for name, row in TABLE.items() if row.rule not in ("common", "generator")}


def expected(name, rank, before, after):
    """Return what a rank has after a resume with the `RULES`."""
    value, rule = TABLE[name]
    if before == after or (rule in ("generator", "own") and rank < before):
        return value(rank, before, STEPS)
    if rule == "mean":
        return mean_of(name, before)
    return value(0, before, STEPS) if rule in ("common", "first") else value(rank, after, 0)


def state_of(rank, size, steps):
    return {name: row.value(rank, size, steps) for name, row in TABLE.items()}


def mean_of(name, size):
    return np.mean([TABLE[name].value(rank, size, STEPS) for rank in range(size)], axis=0)


def differences(found, expected):
    """Return the names of the rows that differ in a value, a dtype or a container."""
    assert list(found) == list(TABLE)
    with np.printoptions(threshold=10_000):
        return [name for name in TABLE if repr(found[name]) != repr(expected[name])]


def sizes(change, size):
    """Return the numbers of ranks that save and that resume."""
    return {"same": (size, size), "fewer": (size, size - 1), "more": (size - 1, size)}[change]


@contextmanager
def first_ranks(world, size):
    """Yield a communicator with a node for each of the first ranks, and None on the others."""
    part = world.Split(world.rank < size)
    with Communicator(part, node_size=1) as comm:
        yield comm if world.rank < size else None
    part.Free()
    world.Barrier()


class Nesting(Averager):
    """A subclass that puts the state of its base inside its own."""

    notes = None

    def state_dict(self):
        return {"base": super().state_dict(), "notes": self.notes}

    def load_state_dict(self, state):
        super().load_state_dict(state["base"])
        self.notes = state["notes"]


class Extending(Averager):
    """A subclass that adds a key to it."""

    notes = None

    def state_dict(self):
        return super().state_dict() | {"notes": self.notes}

    def load_state_dict(self, state):
        self.notes = state.pop("notes")
        super().load_state_dict(state)


def check_subclass(world, kind, change, save, load):
    """Its own state returns, and so does all that its Top-k has not sent."""
    before, after = sizes(change, world.size)
    gradient, unsent = np.linspace(1, 2, 5000, dtype="f4"), None
    with first_ranks(world, before) as comm:
        if comm:
            average = kind(comm, density=0.25)
            unsent = gradient - average(gradient)
            average.notes = {1: (comm.rank, [np.ones(2)]), "a/b": {}}
            save(average)
    unsent = world.bcast(unsent)
    with first_ranks(world, after) as comm:
        if comm:
            load(average := kind(comm, density=0.25))
            delivered = sum(average(0 * gradient) for _ in range(12))
            assert repr(average.notes) == repr({1: (comm.rank % before, [np.ones(2)]), "a/b": {}})
            np.testing.assert_allclose(delivered, unsent, atol=1e-5)
