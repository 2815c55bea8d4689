"""Over gloo, every pair of dtype and operation has the bits that it has over MPI."""

from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch.distributed as dist

from paropt_hpc.comm.allreduce.dense_reducer import ALL_DTYPES
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.gloo import GlooCommunicator

OPS = ("sum", "prod", "min", "max", "and", "or", "xor")


@pytest.mark.medium
def test_all_reductions_have_the_same_bits(folder: Path, rank: int, size: int) -> None:
    store = dist.FileStore(f"{folder}/store")  # type: ignore[attr-defined]
    gloo = GlooCommunicator(store, rank, size, 60)
    mpi, rng = connect().comm, np.random.default_rng(rank)
    real, imaginary = rng.normal(size=(2, 101))
    whole = rng.integers(-(2**63), 2**63, 101)
    values = {"i": whole, "u": whole, "b": real > 0, "c": real + 1j * imaginary}
    for dtype in ALL_DTYPES:
        given = values.get(dtype.kind, real).astype(dtype)
        ops = OPS[: 7 if dtype.kind in "iub" else 2 if dtype.kind == "c" else 4]
        for op, algorithm in product(ops, ("auto", "recursive_doubling")):
            got, expected = (comm.allreduce(given.copy(), op, algorithm) for comm in (gloo, mpi))
            assert got.tobytes() == expected.tobytes(), (dtype, op, algorithm)
