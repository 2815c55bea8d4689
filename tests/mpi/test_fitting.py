"""Residuals, returned constraints and earlier results of `minimize`, on several ranks."""

import numpy as np
import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import EvaluationError

pytestmark = pytest.mark.mpi(min_size=2)
BOX = [(0.1, 5)] * 3
T = np.arange(12) / 4


def residuals(x):
    return x[0] * np.exp(-x[1] * T) + x[2] - (3 * np.exp(-T) + 1 + 0.01 * np.cos(40 * T))


def limited(x):
    return {"value": x @ x, "constraints": [1 - x[0]]}


def test_the_ranks_share_a_fit(comm, tmp_path):
    calls, folder = [], comm.gather_texts(str(tmp_path))[0]
    keys = {"x0": [1, 2, 3], "method": "least-squares"}
    alone = minimize(residuals, BOX, comm=SerialCommunicator(), **keys)
    for resume in False, True:
        shared = minimize(
            lambda x: calls.append(1) or residuals(x), BOX, comm=comm, folder=folder,
            resume=resume, **keys,
        )  # fmt: skip
        np.testing.assert_equal(shared, alone)
    assert alone.success
    assert comm.gather_scalars(len(calls))[:2].min() > alone.nfev / 5


def test_a_group_returns_residuals_on_its_first_rank(comm):
    def f(x):
        return None if comm.rank else residuals(x)

    result = minimize(f, BOX, method="least-squares", comm=comm, group=comm)
    assert result.x == pytest.approx([3, 1, 1], abs=0.05)


def test_a_sum_of_squares_ends_all_ranks(comm):
    with pytest.raises(EvaluationError, match="needs the residuals"):
        minimize(lambda x: x @ x, BOX, method="least-squares", comm=comm)


@pytest.mark.parametrize("method", ["auto", "sobol"])
def test_returned_constraints_and_a_result_to_start_from(comm, method, tmp_path):
    folder = comm.gather_texts(str(tmp_path))[0]
    alone = minimize(limited, BOX, None, 64, method, comm=SerialCommunicator())
    shared = minimize(limited, BOX, None, 64, method, comm=comm, folder=folder)
    assert (shared.x.tolist(), shared.nfev) == (alone.x.tolist(), 64)
    assert shared.x[0] >= 1
    assert sorted(shared.evaluations.x.tolist()) == sorted(alone.evaluations.x.tolist())
    assert minimize(limited, BOX, None, 2, "random", comm=comm, earlier=shared).fun == shared.fun
