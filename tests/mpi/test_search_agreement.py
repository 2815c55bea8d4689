"""Ranks agree on one course although their arithmetic differs, and on the end of the time."""

import time
from collections import Counter

import numpy as np
import pytest
from fake_clock import FakeClock

from paropt_hpc import minimize
from paropt_hpc.metaheuristics import (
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
from paropt_hpc.metaheuristics.algorithms.cma_es import CMAES
from paropt_hpc.metaheuristics.islands import manager_worker
from paropt_hpc.runs import Checkpoints

SPACE = Space(Real(-5, 5, size=3))


def bowl(x):
    return float(((x - 1) ** 2).sum())


@pytest.fixture(params=["rows", "manager", "manager of a cheap objective"])
def evaluator(request, monkeypatch):
    monkeypatch.setattr(manager_worker, "_CHEAP", np.inf if "cheap" in request.param else 0)
    return RowSplit if request.param == "rows" else ManagerWorker


def search_of(comm, evaluator):
    algorithm = make("box-cmaes", SPACE, population=8)
    return Search(comm, algorithm, Scalar(bowl, repeatable=False), evaluator=evaluator)


def test_an_override_of_state_dict_needs_no_argument(comm, folder):
    class Noting(CMAES):
        def state_dict(self):
            return super().state_dict() | {"note": 1}

    class Monitor:
        is_active = True

        def __call__(self, snapshot):
            return ""

    def best_of(kind):
        keys = {"checkpoints": Checkpoints(folder / kind.__name__, comm), "watch": Monitor()}
        return Search(comm, kind(SPACE), Scalar(bowl)).run(Budget(50), **keys).best_f

    assert best_of(Noting) == best_of(CMAES)


@pytest.mark.medium
@pytest.mark.parametrize("first", [0, 9])
def test_ranks_follow_the_first_one_once_they_differ(comm, evaluator, first, monkeypatch):
    samples_of = CMAES._samples_of

    def rounded_otherwise(self, z, is_wide):
        return samples_of(self, z * (1 + 1e-9 * comm.rank * (self.generation >= first)), is_wide)

    monkeypatch.setattr(CMAES, "_samples_of", rounded_otherwise)
    search = search_of(comm, evaluator)
    outcome = search.run(Budget(generations=14))
    search.free()
    assert outcome.best_f == bowl(outcome.best_x)
    assert len({*comm.gather_texts(str(search.algorithms[0]._mean.tolist()))}) == 1


@pytest.mark.medium
@pytest.mark.mpi(min_size=2)
def test_a_generation_on_equal_ranks_takes_one_collective(comm, evaluator):
    def calls(generations):
        search, counted = search_of(comm, evaluator), Counter()
        comm.listen(lambda name, *_: counted.update([name]))
        search.run(Budget(generations=generations, seconds=1e6))
        comm.listen(None)
        search.free()
        return counted

    assert (calls(12) - calls(8)).total() == 4


@pytest.mark.medium
def test_no_generation_starts_if_the_time_ends_during_a_checkpoint(comm, folder, monkeypatch):
    clock, save, calls = FakeClock(monkeypatch, progress), Checkpoints.save, []
    monkeypatch.setattr(Checkpoints, "save", lambda *given: clock.sleep(2) or save(*given))
    monkeypatch.setattr(Search, "_is_due", lambda *_: True)

    def f(x):
        calls.append(time.sleep(1e-3))
        return bowl(x)

    keys = {"folder": folder, "comm": comm, "parallel": 12}
    result = minimize(f, [(-5, 5)] * 2, seconds=3, verify=False, **keys)
    assert (result.nit, result.nfev, result.message) == (2, 24, "the time is up")
    assert comm.gather_scalars(len(calls)).sum() == 24
    resumed = minimize(f, [(-5, 5)] * 2, None, 1200, target=0.1, resume=True, **keys)
    whole = minimize(bowl, [(-5, 5)] * 2, None, 1200, target=0.1, **keys | {"folder": None})
    assert resumed.x.tolist() == whole.x.tolist()
