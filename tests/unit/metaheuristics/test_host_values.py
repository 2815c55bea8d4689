"""An objective returns the arrays of other libraries, which may be on a GPU."""

import os
from functools import partial

import ml_dtypes
import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import EvaluationError

minimize = partial(paropt_hpc.minimize, bounds=[(-2, 2)] * 2, comm=SerialCommunicator())


class OnDevice:
    """Like an array of CuPy, it comes to the host only by `get`."""

    def __init__(self, values):
        self._values = np.asarray(values)
        self.__cuda_array_interface__ = {"shape": self._values.shape}

    def __array__(self, *args, **keys):
        raise TypeError("Implicit conversion to a NumPy array is not allowed")

    def get(self):
        return self._values


def bowl(x):
    return (x[0] - 0.3) ** 2 + x[1] ** 2


def check_like_numpy(put):
    def described(put, x):
        entries = {"twice": put(2 * x[0]), "constraints": [put(0.5 - x[0])]}
        return {"value": put(bowl(x)), **entries}

    for f, options in (
        (lambda put, x: put(bowl(x)), {}),
        (lambda put, x: [put(x[0]), put(bowl(x))], {}),
        (lambda put, x: put(bowl(x)), {"vectorized": True}),
        (lambda put, x: put([x[0] - 1, x[1], x[0]]), {"method": "least-squares"}),
        (described, {}),
        (described, {"vectorized": True}),
    ):
        found, expected = (
            minimize(partial(f, one), evaluations=30, **options) for one in (put, np.asarray)
        )
        np.testing.assert_equal(found, expected)
    above = NonlinearConstraint(lambda x: put(x[0]), 1, 2)
    assert minimize(bowl, x0=put([1.0, 0.0]), evaluations=30, constraints=above).x[0] == 1


def test_arrays_on_a_device():
    check_like_numpy(OnDevice)


@pytest.mark.medium
@pytest.mark.torch
def test_tensors_with_a_gradient():
    import torch

    check_like_numpy(lambda x: 1 * torch.tensor(x, dtype=torch.float64, requires_grad=True))
    halved = minimize(lambda x: torch.tensor(bowl(x), dtype=torch.bfloat16), evaluations=30)
    assert halved.fun == pytest.approx(bowl(halved.x), rel=0.01)


def test_bfloat16_is_a_number():
    result = minimize(lambda x: np.asarray(bowl(x), ml_dtypes.bfloat16), evaluations=30)
    assert result.fun == pytest.approx(bowl(result.x), rel=0.01)


@pytest.mark.parametrize("method", ["auto", "random"])
def test_workers_that_cannot_use_cuda_name_the_remedy_at_once(method, tmp_path):
    def f(x):
        (tmp_path / f"{os.getpid()}-{x[0]}").touch()
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")

    with pytest.raises(EvaluationError, match=r"start the script with mpiexec, or .*'spawn'"):
        minimize(f, method=method, workers=2)
    assert len([*tmp_path.iterdir()]) <= 2
