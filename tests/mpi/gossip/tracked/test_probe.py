"""Gossip ends at the dense loss with optimizers that keep their own weights."""

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.gossip.tracked.instability import Instability

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(3, gate=(4,))]

WORLD = MPI.COMM_WORLD
N = 5000
START, OPTIMUM = np.random.default_rng(0).normal(0, 0.3, (2, N))


class Loop:
    """Optimizers on a noisy quadratic; each returns the next parameters."""

    def __init__(self, average, dtype="f4", apart=0.0):
        self.average, self.rng, self.steps = average, np.random.default_rng(1 + WORLD.rank), 0
        self.w = (START + apart * self.rng.normal(size=N)).astype(dtype)
        self.own, self.sums, self.squares = self.w.astype(float), np.zeros(N), np.zeros(N)

    def run(self, rule, steps):
        for _ in range(steps):
            self.steps += 1
            g = (self.w - OPTIMUM + self.rng.normal(0, 0.5, N)).astype(self.w.dtype)
            tracks = self.average._method.tracks
            g = self.average.gradients(g, at=self.w) if tracks else self.average(g)
            w = getattr(self, rule)(self.w.astype(float), g.astype(float)).astype(self.w.dtype)
            mixed = self.average(w) if tracks else w
            self.w = w if rule == "drops_the_mixing" else mixed
        return self

    def error(self):
        return np.square(self.average.finish(self.w) - OPTIMUM).mean()

    @property
    def trouble(self):
        return self.average._method.gossip.fallback.trouble

    def scaled(self, g):
        self.squares += 0.01 * (g * g - self.squares)
        return 0.02 * g / (np.sqrt(self.squares / (1 - 0.99**self.steps)) + 1e-8)

    def rmsprop(self, w, g):
        return w - self.scaled(g)

    drops_the_mixing = rmsprop

    def master(self, w, g):
        self.own -= self.scaled(g)
        return self.own

    def master_in_a_warm_up(self, w, g):
        self.own -= 1e-3 * self.steps * self.scaled(g)
        return self.own

    def master_of_a_part(self, w, g):
        self.own -= (update := self.scaled(g))
        return np.r_[self.own[: N // 3], (w - update)[N // 3 :]]

    def ftrl(self, w, g):
        before = np.sqrt(self.squares)
        self.squares += g * g
        self.sums += g - (np.sqrt(self.squares) - before) / 0.2 * w
        shrunk = np.sign(self.sums) * np.maximum(abs(self.sums) - 1e-3, 0)
        return -0.2 * shrunk / (0.1 + np.sqrt(self.squares))

    def dual_averaging(self, w, g):
        self.sums += g
        return START - 0.5 * self.sums / np.sqrt(self.steps)

    def schedule_free(self, w, g):
        update, share = self.scaled(g), 1 / self.steps
        w = w + share * (self.own - w) + (0.9 * (1 - share) - 1) * update
        self.own -= update
        return w

    def lookahead(self, w, g):
        w = w - self.scaled(g)
        if self.steps % 5:
            return w
        self.own += 0.5 * (w - self.own)
        return self.own

    def weight_decay(self, w, g):
        return 0.95 * w - self.scaled(g + 0.1 * w)

    def clamped(self, w, g):
        return np.clip(w - 5 * self.scaled(g), -0.2, 0.2)

    def sparse(self, w, g):
        w = w - 0.3 * g
        return np.sign(w) * np.maximum(abs(w) - 0.2, 0)

    def langevin(self, w, g):
        return w - 0.1 * g + self.rng.normal(0, 0.01, N)


def on(*, has_shards=False):
    return placed(WORLD, min(WORLD.rank, 1) if has_shards else WORLD.rank)


@pytest.mark.parametrize(
    "rule", ["master", "ftrl", "dual_averaging", "schedule_free", "lookahead", "drops_the_mixing"]
)
def test_it_ends_where_all_reduce_does(rule):
    with on() as comm:
        dense, gossip = (Loop(Averager(comm, method=one)).run(rule, 80) for one in (None, "gossip"))
        assert gossip.error() < 1.1 * dense.error()
        assert gossip.trouble is (
            Instability.NONE if rule == "lookahead" else Instability.OWN_WEIGHTS
        )


@pytest.mark.parametrize("rule", ["master", "master_in_a_warm_up", "master_of_a_part"])
@pytest.mark.parametrize("dtype", ["f4", "f8", "f2", ml_dtypes.bfloat16])
@pytest.mark.parametrize("has_shards", [False, True])
def test_it_falls_back_while_the_states_are_equal_also_if_resumed(rule, dtype, has_shards):
    with on(has_shards=has_shards) as comm:
        loop = Loop(Averager(comm, method="gossip"), dtype)
        for _ in range(5):
            state, loop.average = loop.average.state_dict(), Averager(comm, method="gossip")
            loop.average.load_state_dict(state)
            loop.run(rule, 1)
        assert loop.average._method.gossip.fallback == (5, Instability.OWN_WEIGHTS)
        assert np.allclose(loop.own, WORLD.bcast(loop.own), atol=1e-3)


@pytest.mark.parametrize("rule", ["rmsprop", "weight_decay", "clamped", "sparse", "langevin"])
@pytest.mark.parametrize("dtype", ["f4", ml_dtypes.bfloat16])
@pytest.mark.parametrize("apart", [0, 0.01])
def test_other_optimizers_are_not_mistaken_for_them(rule, dtype, apart):
    with on() as comm:
        loop = Loop(Averager(comm, method="gossip"), dtype, apart).run(rule, 5)
        assert loop.trouble is Instability.NONE
