"""`minimize` on ranks whose functions or data differ."""

import os
import time
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import minimize
from paropt_hpc.errors import ConfigError, EvaluationError

pytestmark = pytest.mark.mpi(min_size=2)
BOX = [(-1, 5)]
OWN = np.array([float(MPI.COMM_WORLD.rank)])


def misfit(x, data):
    return 1 + ((x - data) ** 2).sum()


@pytest.mark.parametrize("method", ["auto", "random"])
@pytest.mark.parametrize(
    ("f", "args"),
    [
        (misfit, (OWN,)),
        (partial(misfit, data=OWN), ()),
        (lambda x: misfit(x, OWN), ()),
        (lambda x: misfit(x, MPI.COMM_WORLD.rank), ()),
        (lambda x, about: misfit(x, about.data), (SimpleNamespace(data=OWN),)),
        ((lambda x: x[0]) if OWN else (lambda x: -x[0]), ()),
        (np.sum if OWN else np.prod, ()),
    ],
    ids=["args", "partial", "global", "rank", "object", "code", "name"],
)
def test_different_functions_are_refused(comm, f, args, method):
    with pytest.raises(ConfigError, match=r"comm=MPI\.COMM_SELF"):
        minimize(f, BOX, None, 40, method, args=args, comm=comm)


def test_each_rank_may_search_alone():
    assert minimize(misfit, BOX, args=(OWN,), comm=MPI.COMM_SELF).x == pytest.approx(OWN, abs=1e-5)


@pytest.mark.parametrize("noise", [0, 0.1])
def test_ranks_may_differ_in_their_noise_and_folders(noise, caplog):
    def f(x, rng, folder):
        return misfit(x, 2) + noise * rng.normal()

    args = np.random.default_rng(int(OWN[0])), f"scratch-{OWN}"
    assert minimize(f, BOX, None, 60, args=args, comm=MPI.COMM_WORLD).success
    assert caplog.messages == []


def test_equal_functions_get_no_further_call(comm):
    def f(x, about):
        calls.append(x)
        return misfit(x, about.OWN)  # not the global of that name

    calls = []
    result = minimize(f, BOX, None, 16, args=(SimpleNamespace(OWN=2),), comm=comm)
    assert comm.gather_scalars(len(calls)).sum() == result.nfev


def test_an_expensive_function_gets_a_warning_and_no_further_call(comm, caplog):
    def f(x):
        calls.append(time.sleep(0.02))
        return misfit(x, OWN)

    calls = []
    result = minimize(f, BOX, None, 16, comm=comm)
    assert comm.gather_scalars(len(calls)).sum() == result.nfev
    assert ("comm=MPI.COMM_SELF" in caplog.text) == (comm.rank == 0)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("method", ["auto", "random"])
def test_a_dead_worker_ends_all_ranks(comm, method):
    with pytest.raises(EvaluationError, match="a worker process has died"):
        minimize(lambda x: os._exit(1) if OWN else x[0], BOX, method=method, workers=2, comm=comm)
