"""A rank that keeps the deadlines of others leaves out a suspension, and names who is late."""

import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.errors import CollectiveTimeout
from paropt_hpc.metaheuristics import Budget, Real, Space, make_sampler
from paropt_hpc.metaheuristics.trials import dispatcher, scheduler
from paropt_hpc.train import SGD, AsyncGossip, ParameterServer

pytestmark = pytest.mark.mpi(min_size=2)


def suspend_before(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> None:
    """Let the clock jump by an hour before each call of a method."""
    method, clock, jumps = getattr(owner, name), time.monotonic, []

    def late(*arguments: Any) -> Any:
        jumps.append(3600)
        return method(*arguments)

    monkeypatch.setattr(time, "monotonic", lambda: clock() + sum(jumps))
    monkeypatch.setattr(owner, name, late)


def test_the_server_keeps_its_workers(comm: Communicator, monkeypatch: pytest.MonkeyPatch) -> None:
    strategy = ParameterServer(comm, SGD(0.1), 4)
    strategy.start(params := np.zeros(8))
    suspend_before(monkeypatch, ParameterServer, "_next_arrival")
    if strategy.works:
        time.sleep(0.05)
        strategy.step(params, np.ones(8))
    strategy.finish(params)
    assert strategy.sequencer.histogram.sum() == strategy.workers


@pytest.mark.medium
def test_a_search_keeps_its_trials(world: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    def objective(*_: object) -> float:
        time.sleep(1.2)  # rank 0 checks the deadlines once in a second
        return 1.0

    sampler = make_sampler("random", Space({"x": Real(0, 1)}))
    suspend_before(monkeypatch, dispatcher.Dispatcher, "_listen")
    with Communicator(world, timeout=30) as comm:
        (record,) = scheduler.run_trials(comm, objective, sampler, Budget(evaluations=1))
    assert record.values[0] == 1


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda comm: ParameterServer(comm, SGD(0.1), 1), r"rank 1 \(server\) did not answer"),
        (lambda comm: AsyncGossip(comm, SGD(0.1), topology.ring(2)), "rank 1 is silent"),
    ],
    ids=["server", "gossip"],
)
def test_the_silent_rank_is_named(
    world: MPI.Intracomm, make: Callable[[Communicator], Any], text: str
) -> None:
    def train() -> None:
        strategy.step(params, np.ones(8))
        strategy.finish(params)

    if pair := world.Split(0 if world.rank < 2 else MPI.UNDEFINED):
        strategy = make(Communicator(pair, check=False))
        strategy.start(params := np.zeros(8))
        strategy._mail.timeout = 0.05
        if pair.rank == 0:
            with pytest.raises(CollectiveTimeout, match=text):
                train()
    world.Barrier()
