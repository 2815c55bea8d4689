"""compress_gradients in plain PyTorch, on a stand-in for a GPU, and under torchrun."""

import sys
from pathlib import Path
from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest
import torch
from few_bits_cases import DTYPES, Ranks, gradients

from paropt_hpc.kernels.few_bits import BITS
from paropt_hpc.torch.compression.plain_torch import TorchPasses

HERE = Path(__file__).parent


def as_tensor(array):
    if array.dtype in (np.uint16, ml_dtypes.bfloat16):
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def in_torch(function, gradient=None):
    def call(*arguments, **options):
        given = [as_tensor(one) if isinstance(one, np.ndarray) else one for one in arguments]
        if gradient is not None:
            given[gradient] = given[gradient].tensor_split(3)
        function(*given, **options)

    return call


PASSES = TorchPasses(torch.device("cpu"))
PLAIN = SimpleNamespace(
    encode=in_torch(PASSES.encode, 0),
    combine=in_torch(PASSES.combine),
    decode=in_torch(PASSES.decode, -1),
)


@pytest.mark.medium
@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("n", [1, 257, 9000])
@pytest.mark.parametrize("feedback", [False, True])
def test_plain_pytorch_equals_the_reference(bits, dtype, n, feedback):
    plain, reference = (Ranks(n, bits, 2, kernels, feedback) for kernels in (PLAIN, None))
    for step in range(4):
        own = gradients(n, 2, dtype, step)
        found, expected = (
            ranks.step(own, step != 2).astype(np.float32) for ranks in (plain, reference)
        )
        np.testing.assert_array_equal(found, expected)
        assert plain.state() == reference.state()


def torchrun(ranks):
    options = f"--standalone --local-addr 127.0.0.1 --nproc-per-node {ranks} --no-python"
    return [sys.executable, "-m", "torch.distributed.run", *options.split()]


@pytest.mark.slow
@pytest.mark.skipif(
    torch.__version__ < "2.10", reason="expected: devices in Python are new in PyTorch 2.10"
)
def test_a_device_takes_a_fixed_number_of_operations_and_no_wait(start, tmp_path):
    without_mpi = {"PAROPT_LINK": "10Gbit", "MPI4PY_LIBMPI": str(tmp_path / "missing.so")}
    script = (HERE / "on_a_device.py").read_text()
    done = start(script, launcher=torchrun(2), environment=without_mpi, arguments=[HERE.parent])
    assert done.returncode == 0, done.stderr
