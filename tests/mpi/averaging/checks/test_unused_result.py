"""Gossip refuses a loop that drops its gradients or leaves out its second call, and no other."""

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.averaging.checks.unused_result import MAX_MOVES
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.errors import ConfigError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(3, gate=(2,))]

WORLD = MPI.COMM_WORLD


@pytest.fixture(scope="module", params=[1, None], ids=["nodes", "one node"])
def comm(request):
    with Communicator(WORLD, node_size=request.param) as made:
        yield made


class Loop:
    """A quadratic with another optimum on each rank, and some rules for its updates."""

    def __init__(self, comm, size=5000, *, apart=0.0, noise=0.1):
        self.gossip, self.rng = Averager(comm, method="gossip"), np.random.default_rng(comm.rank)
        self.optimum = 1 + self.rng.normal(0, 10 * noise, size).astype("f4")
        self.w = self.rng.normal(0, apart, size).astype("f4")
        self.noise, self.steps = noise, 0
        self.mean, self.square = np.zeros((2, size), "f4")

    def gradient(self):
        return self.w - self.optimum + self.rng.normal(0, self.noise, self.w.size).astype("f4")

    def run(self, rule, steps, *, drops=False):
        for _ in range(steps):
            self.own, self.steps = self.gradient(), self.steps + 1
            tracked = self.gossip.gradients(self.own, at=self.w)
            update = getattr(self, rule)(self.own if drops else tracked)
            self.w = self.gossip(self.w - update.astype("f4"))

    def sgd(self, g):
        return 0.1 * g

    def ascent(self, g):
        return -0.01 * g

    def adam(self, g):
        self.mean += 0.1 * (g - self.mean)
        self.square += 0.01 * (g * g - self.square)
        return 0.003 * self.mean / (np.sqrt(self.square) + 1e-8)

    def warm_up(self, g):
        return 0.1 * (self.steps - 1) * self.adam(g)

    def weight_decay(self, g):
        return 0.1 * (g + 2 * self.w)

    def decay_inside_adam(self, g):
        return self.adam(g + self.w)

    def langevin(self, g):
        return 0.1 * g + self.rng.normal(0, 0.3, g.size)

    def own_clipping(self, g):
        return g / np.linalg.norm(self.own)

    def own_curvature(self, g):
        return 0.1 * g / (1 + abs(self.own))


@pytest.mark.parametrize("rule", ["sgd", "ascent", "adam", "warm_up", "weight_decay"])
@pytest.mark.parametrize("size", [200, 5000])
@pytest.mark.parametrize("apart", [0, 1])
def test_dropped_gradients_are_refused_on_all_ranks(comm, rule, size, apart):
    if apart and comm.size == 2:
        apart = 0  # two ranks cannot tell their gradients from their parameters
    with pytest.raises(ConfigError, match=r"`g = gossip\.gradients\(g, at=w\)`"):
        Loop(comm, size, apart=apart).run(rule, 4, drops=True)


@pytest.mark.parametrize(
    "rule",
    ["adam", "weight_decay", "decay_inside_adam", "langevin", "own_clipping", "own_curvature"],
)
@pytest.mark.parametrize("size", [3, 5000])
@pytest.mark.parametrize("apart", [0, 1])
@pytest.mark.parametrize("noise", [0, 0.1])
def test_updates_may_differ_for_other_reasons(comm, rule, size, apart, noise):
    (loop := Loop(comm, size, apart=apart, noise=noise)).run(rule, 5)
    assert np.isfinite(loop.gossip.finish(loop.w)).all()


def without_second_calls(loop, steps):
    for _ in range(steps):
        loop.w = loop.w - 0.01 * loop.gossip.gradients(loop.gradient(), at=loop.w)


@pytest.mark.parametrize("right_steps", [0, 6])
def test_a_loop_without_the_second_call_is_refused(comm, right_steps):
    (loop := Loop(comm)).run("sgd", right_steps)
    with pytest.raises(ConfigError, match=r"`w = gossip\(w\)`"):
        without_second_calls(loop, MAX_MOVES + 2)


def test_so_is_the_end_of_a_short_one(comm):
    without_second_calls(loop := Loop(comm), 10)
    with pytest.raises(ConfigError, match=r"`w = gossip\(w\)`"):
        loop.gossip.finish(loop.w)


def test_a_step_may_accumulate_gradients_or_try_other_parameters(comm):
    loop = Loop(comm, noise=0.01)
    for _ in range(2):
        for _ in range(2 * MAX_MOVES):
            loop.gossip.gradients(loop.gradient(), at=loop.w)
        without_second_calls(loop, 25)
        loop.w = loop.gossip(loop.w)
    assert loop.gossip.finish(loop.w).mean() == pytest.approx(1 - 0.99**50, abs=0.05)


def test_a_single_rank_loses_nothing():
    (loop := Loop(SerialCommunicator(), noise=0)).run("sgd", 5, drops=True)
    without_second_calls(loop, 2 * MAX_MOVES)
    assert np.allclose(loop.gossip.finish(loop.w), 1 - 0.9**5 * 0.99 ** (2 * MAX_MOVES))
