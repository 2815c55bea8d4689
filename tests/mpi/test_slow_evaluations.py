"""What the schedulers do for expensive objectives: their timeouts, and ranks that fail."""

import math
import time

import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

from paropt_hpc import minimize
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.metaheuristics import (
    Budget,
    Isolated,
    ManagerWorker,
    Program,
    RowSplit,
    Scalar,
    Search,
    Space,
    make,
)
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.metaheuristics.scipy_api import polishing

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]
BOX = [(-1, 1)] * 2
SPACE = Space.box([-1, -1], [1, 1])


@pytest.fixture
def timeouts(monkeypatch):
    """All timeouts that this rank computes, if the user has set none."""
    seen, seconds = [], AdaptiveTimeout.seconds.fget
    monkeypatch.delenv("PAROPT_TIMEOUT")
    monkeypatch.setattr(
        AdaptiveTimeout, "seconds", property(lambda p: seen.append(seconds(p)) or seen[-1])
    )
    return seen


def test_a_timeout_that_equals_the_default_is_the_users(world, monkeypatch):
    monkeypatch.delenv("PAROPT_TIMEOUT")
    with Communicator(world) as default, default.split(0) as part:
        assert AdaptiveTimeout(part).seconds == math.inf
    monkeypatch.setenv("PAROPT_TIMEOUT", "300")
    with Communicator(world) as chosen:
        patience = AdaptiveTimeout(chosen)
        patience.allow(600)
        assert patience.seconds == 300


@pytest.mark.parametrize("kind", [RowSplit, ManagerWorker])
def test_only_a_whole_generation_with_a_feasible_success_sets_a_timeout(timeouts, comm, kind):
    def f(row):
        time.sleep(1e-3)  # or the manager would split the rows
        return row

    evaluator = kind(comm, Scalar(f, constrained=True, time_limit=600, retries=1))
    for value, violation in [(0, 1), (math.nan, 0), (0, 0)]:
        evaluator.evaluate(np.full((3 * comm.size, 2), [value, violation], float))
    before = {*timeouts}
    evaluator.evaluate(np.zeros((3 * comm.size, 2)))
    assert before == {math.inf}
    if kind is RowSplit or comm.rank == 0:
        assert min(timeouts) == 600 * 2 * 3 + 300


@pytest.mark.parametrize("violation", [0, 1])
def test_islands_wait_by_the_same_rule(timeouts, comm, violation):
    islands = [make("de", SPACE, seed=i, population=5) for i in range(comm.size)]
    objective = Scalar(lambda x: (x @ x, violation), constrained=True, time_limit=600)
    search = Search(comm, islands, objective)
    search.run(Budget(generations=20))
    search.free()
    assert min(timeouts) == (math.inf if violation else 600 * 5 * 10 + 300)


def test_a_sampler_and_its_repeats_wait_for_the_time_limit(timeouts, comm):
    minimize(sum, BOX, None, 20, "random", time_limit=600, retries=2, noisy=True, comm=comm)
    assert comm.rank or min(timeouts) == 600 * 3 + 300


def test_the_limit_of_a_child_process_counts_too():
    for f in (Isolated(sum, 600), Program("echo 1", time_limit=600)):
        assert allowed_seconds(Scalar(f, retries=1)) == 1200


def test_polishing_keeps_the_users_timeout(comm):
    seen = set()
    minimize(lambda x: seen.add(comm.timeout) or x @ x, BOX, None, 40, polish=True, comm=comm)
    assert seen == {comm.timeout}


def test_no_rank_has_a_timeout_during_the_users_own_polishing(comm, monkeypatch):
    def note(*_, **__):
        seen.append(comm.timeout)

    seen, before, serve = [], comm.timeout, polishing._WorkerPool.serve
    monkeypatch.setattr(polishing._WorkerPool, "serve", lambda pool: note() or serve(pool))
    minimize(sum, BOX, None, 20, polish=note, comm=comm)
    assert (seen, comm.timeout) == ([math.inf], before)


@pytest.mark.parametrize("bad", [0, 1])
@pytest.mark.parametrize("kind", [RowSplit, pytest.param(ManagerWorker, marks=pytest.mark.medium)])
def test_a_failing_rank_gets_no_more_rows(comm, kind, bad, caplog):
    def f(x):
        time.sleep(5e-4)
        return math.nan if comm.rank == bad else x @ x

    objective = Scalar(f, repeatable=False)
    search = Search(
        comm, make("de", SPACE, population=6), objective, evaluator=kind, max_failures=12
    )
    outcome = search.run(Budget(generations=20))
    search.free()
    assert 12 <= outcome.failures["NaN"] < 18
    assert (f"on rank {bad} while other ranks succeed; it now" in caplog.text) == (comm.rank == 0)


def test_a_slow_function_that_only_reaches_a_communicator_is_no_fault(world, caplog, monkeypatch):
    monkeypatch.delenv("PAROPT_CHECK", raising=False)  # it would compare the ranks

    def f(x):
        time.sleep(0.011)
        calls.append(x)
        return x @ x + 0 * world.rank

    calls = []
    assert minimize(f, BOX, None, 18).success
    assert world.allreduce(len(calls)) == 18 + (world.size > 1)
    assert caplog.messages == []


@pytest.mark.parametrize("asynchronous", [False, True])
def test_the_ranks_count_their_calls_together(world, asynchronous):
    def g(x):
        tried.append(x)
        return x * (math.nan if x[0] < -0.3 else 1)

    tried, called = [], []
    keys = {"constraints": NonlinearConstraint(g, -1, 0.5), "asynchronous": asynchronous}
    result = minimize(lambda x: called.append(x) or x @ x, BOX, None, 40, verify=False, **keys)
    assert (world.allreduce(len(tried)), world.allreduce(len(called))) == (40, result.nfev)
    assert result.constr[0].tolist() == [0, 0]
