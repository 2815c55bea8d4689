"""`parallel` and `asynchronous` of `minimize` on several ranks."""

import os
from functools import partial

import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import EvaluationError

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
BOX = [(-5, 5)] * 2


def bowl(x):
    return float(((x - 1) ** 2).sum())


def test_the_result_is_that_of_one_rank(comm):
    run = partial(minimize, bowl, BOX, parallel=32, target=1e-6)
    shared, alone = run(comm=comm), run(comm=SerialCommunicator())
    assert (shared.x.tolist(), shared.nfev) == (alone.x.tolist(), 32 * alone.nit)


@pytest.mark.medium
@pytest.mark.parametrize("noisy", [False, pytest.param(True, marks=pytest.mark.medium)])
@pytest.mark.parametrize("workers", [1, 2])
def test_all_ranks_get_the_asynchronous_result(comm, workers, noisy):
    keys = {"parallel": 8, "workers": workers, "noisy": noisy}
    result = minimize(bowl, BOX, None, 200, asynchronous=True, comm=comm, **keys)
    assert (result.nfev, result.fun) == (200, pytest.approx(bowl(result.x)))
    assert result.fun < 0.5
    assert len({*comm.gather_texts(str(result))}) == 1


@pytest.mark.medium
def test_the_workers_of_every_rank_evaluate(comm):
    def f(x):
        return os.getppid(), -os.getppid()

    keys = {"asynchronous": True, "workers": 2, "verify": False}  # f differs between the ranks
    result = minimize(f, BOX, None, 20, outputs=2, comm=comm, **keys)
    assert os.getpid() in result.fun


@pytest.mark.medium
def test_a_dead_worker_ends_all_ranks(comm):
    with pytest.raises(EvaluationError, match="a worker process has died"):
        minimize(lambda _: os._exit(1), BOX, asynchronous=True, workers=2, comm=comm)


@pytest.mark.medium
@pytest.mark.parametrize("outputs", [1, 2])
@pytest.mark.parametrize("numbers", [(-5, 5), range(99)])
def test_a_search_with_choices_equals_that_of_one_rank(comm, numbers, outputs):
    def f(p):
        return [p["x"] ** 2 + len(p["c"]), -p["x"]][:outputs]

    run = partial(minimize, f, {"x": numbers, "c": ["aa", "b"]}, None, 100, parallel=8)
    assert str(run(comm=comm)) == str(run(comm=SerialCommunicator()))


@pytest.mark.medium
@pytest.mark.parametrize("keys", [{}, {"vectorized": True}, {"workers": map}])
def test_the_ranks_share_the_gradients_of_polishing(comm, keys):
    pytest.importorskip("scipy", "1.16")
    calls = []

    def f(x):
        calls.extend(x[:1].flat)
        return sum((x - 1) ** 2)

    bounds, options = [range(3), *BOX * 6], {"population": 180}
    run = partial(minimize, f, bounds, None, 400, "de", options=options, polish=True, **keys)
    found = run(comm=comm, verify=False)
    counts = comm.gather_scalars(len(calls))
    assert counts.sum() == found.nfev > 380
    assert counts.max() - counts.min() < 10
    assert bowl(found.x[1:]) < 1e-9
    assert found.x.tolist() == run(comm=SerialCommunicator()).x.tolist()


@pytest.mark.medium
def test_an_error_of_polishing_reaches_all_ranks(comm):
    with pytest.raises(Exception, match="division by zero"):
        minimize(bowl, BOX, None, 20, polish=lambda *_, **__: 1 / 0, comm=comm)
