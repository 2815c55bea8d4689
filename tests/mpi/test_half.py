"""A thread that flushes subnormal numbers, as under ``jax.jit``, gets the same float16 results."""

import platform
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager, _native
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core import native

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("isa")]

# All subnormals and the first normal numbers, of both signs. The length leaves a scalar tail.
SMALL = (np.arange(-1101, 1102) * 2.0**-24).astype(np.float16)
SMALL = SMALL[np.argsort(-np.abs(SMALL), kind="stable")]


@pytest.fixture(params=_native.isas())
def isa(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give the kernels and the collectives one instruction set."""
    before = {module: module.isa() for module in (_native, native.load()) if module}
    for module in before:
        module.set_isa(request.param)
    yield
    for module, name in before.items():
        module.set_isa(name)


@contextmanager
def flushing() -> Iterator[None]:
    """Flush subnormal operands and results to zero in this thread."""
    usual = _native.float_mode()
    _native.set_float_mode(usual | (0x8040 if platform.machine() == "x86_64" else 1 << 24))
    try:
        yield
    finally:
        _native.set_float_mode(usual)


@pytest.mark.parametrize("wide", ["f4", "f8"])
def test_the_mean_of_equal_arrays_is_that_array(world: MPI.Intracomm, wide: str) -> None:
    contiguous = SMALL.copy()
    strided = SMALL.repeat(2)[::2]
    arrays = [contiguous, strided, np.ones(3, wide)]
    with Communicator(world) as comm, flushing():
        Averager(comm)(arrays, out=arrays)
    assert contiguous.tobytes() == strided.tobytes() == SMALL.tobytes()


def test_sums_keep_subnormals(world: MPI.Intracomm) -> None:
    with Communicator(world) as comm, flushing():
        sums = [comm.allreduce(SMALL.copy(), "sum", name) for name in ("auto", "ring")]
    assert all(one.tobytes() == (SMALL * world.size).tobytes() for one in sums)
