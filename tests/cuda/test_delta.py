"""The CUDA kernels for changes give the bits of the reference."""

from types import SimpleNamespace

import numpy as np
import pytest
from delta_cases import PASSES, REFERENCE, outcome

from paropt_hpc.kernels import delta
from paropt_hpc.kernels.device import as_device, as_host
from paropt_hpc.kernels.reference.delta import Senders

pytestmark = pytest.mark.usefixtures("gpu")


def placed(argument):
    if isinstance(argument, Senders):
        return Senders(*map(placed, argument))
    return as_device(argument) if isinstance(argument, np.ndarray) else argument


def on_gpu(function):
    def call(*arguments, **options):
        function(*(copies := list(map(placed, arguments))), **options)
        for one, copy in zip(arguments, copies, strict=True):
            if isinstance(one, np.ndarray):
                one[:] = as_host(copy)

    return call


KERNELS = SimpleNamespace(**{name: on_gpu(getattr(delta, name)) for name in PASSES})


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("n", [1, 4_500])
def test_all_passes_equal_the_reference(dtype, n):
    assert outcome(n, dtype, KERNELS) == outcome(n, dtype, REFERENCE)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_blocks_with_negative_copies_stay_positive_as_by_the_reference(dtype):
    rng = np.random.default_rng(0)
    source = rng.random(2048, dtype) ** 20
    copy = rng.standard_normal(2048, dtype)
    source[::128] = copy[::128] = 100  # so that no block restarts
    found = []
    for kernels in KERNELS, REFERENCE:
        error, new_error = np.zeros((2, 2048), f"u{source.itemsize // 2}")
        out, square = np.empty(delta.nbytes(2048, dtype), "u1"), np.zeros(2048, "u2")
        kernels.encode(source, copy, error, square, out, new_error)
        kernels.apply(out, square, moved := copy.copy())
        assert (moved[source > 0] > 0).all()
        found.append(out.tobytes() + new_error.tobytes())
    assert found[0] == found[1]
