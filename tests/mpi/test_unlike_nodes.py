"""Searches on ranks whose arithmetic or speed differs."""

import numpy as np
import pytest
from fake_clock import FakeClock

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import (
    CMAES,
    Budget,
    ManagerWorker,
    Real,
    RowSplit,
    Scalar,
    Search,
    Space,
    make,
    progress,
)

BOX = [(-5, 5)] * 2


def bowl(x):
    return sum((one - 0.3) ** 2 for one in x.tolist())


@pytest.fixture
def differ(comm, monkeypatch):
    """Let all ranks but the first round otherwise, from a generation on."""

    def begin(generation):
        update = CMAES._update

        def other(self, *given):
            update(self, *given)
            self._sigma *= 1 + 1e-12 * comm.rank * (self.generation >= generation)

        monkeypatch.setattr(CMAES, "_update", other)

    return begin


@pytest.mark.medium
@pytest.mark.parametrize("method", ["ipop-cmaes", "box-cmaes"])
def test_all_get_the_result_of_the_first_rank(comm, differ, method):
    alone = minimize(bowl, BOX, None, 200, method, comm=SerialCommunicator())
    differ(0)
    result = minimize(bowl, BOX, None, 200, method, comm=comm)
    assert (result.x.tolist(), result.nfev) == (alone.x.tolist(), 200)


@pytest.mark.medium
def test_a_late_difference_leaves_each_point_its_value(comm, differ):
    def check(intermediate_result):
        found = intermediate_result
        if found.nit > 1:
            assert [*map(bowl, found.population)] == found.population_energies.tolist()

    differ(9)
    result = minimize(bowl, BOX, None, 22 * 9, callback=check, comm=comm)
    assert (result.fun, result.nfev) == (bowl(result.x), 22 * 9)
    assert len({*comm.gather_texts(str(result.x.tolist()))}) == 1


@pytest.mark.medium
@pytest.mark.parametrize("evaluator", [RowSplit, ManagerWorker])
def test_only_the_first_rank_decides_about_restarts(comm, differ, evaluator, monkeypatch):
    differ(0)
    monkeypatch.setattr(CMAES, "_has_ended", lambda self, _: self._age > (3 if comm.rank else 7))
    algorithm = make("ipop-cmaes", Space(Real(-5, 5, size=2)), population=4)
    search = Search(comm, algorithm, Scalar(bowl, repeatable=False), evaluator=evaluator)
    outcome = search.run(Budget(generations=20))
    search.free()
    assert outcome.evaluations == 8 * 4 + 8 * 8 + 4 * 16
    assert len({*comm.gather_texts(str(outcome.best_x.tolist()))}) == 1


def test_the_slowest_rank_ends_the_time_for_all(comm, monkeypatch):
    clock = FakeClock(monkeypatch, progress)

    def f(x):
        clock.sleep(float(comm.rank == comm.size - 1))
        return float(np.sum(x))

    result = minimize(f, BOX, seconds=6, options={"population": 4 * comm.size}, comm=comm)
    assert (result.nit, result.message) == (2, "the time is up")
