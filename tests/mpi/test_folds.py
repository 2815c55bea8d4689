"""Every pair of dtype and operation, by every algorithm, against NumPy."""

import functools
from collections.abc import Callable, Iterator
from itertools import product
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.dense_reducer import ALL_DTYPES, LibraryReducer
from paropt_hpc.comm.core import native
from paropt_hpc.errors import CollectiveMismatch

pytestmark = [pytest.mark.mpi, pytest.mark.sanitized]

Report = Callable[[list[str]], None]
Dtype = np.dtype[Any]

UFUNCS: dict[str, np.ufunc] = {"sum": np.add, "prod": np.multiply}
UFUNCS |= {"min": np.minimum, "max": np.maximum}
UFUNCS |= {"and": np.bitwise_and, "or": np.bitwise_or, "xor": np.bitwise_xor}
MPI_OPS = {"sum": MPI.SUM, "prod": MPI.PROD, "min": MPI.MIN, "max": MPI.MAX}
MPI_OPS |= {"and": MPI.BAND, "or": MPI.BOR, "xor": MPI.BXOR}
LOGICAL = {"and": MPI.LAND, "or": MPI.LOR, "xor": MPI.LXOR}
ALGORITHMS = ("auto", "ring", "recursive_doubling", "halving_doubling", "hierarchical")


def ops_of(dtype: Dtype) -> list[str]:
    return list(UFUNCS)[: 7 if dtype.kind in "iub" else 2 if dtype.kind == "c" else 4]


def rows_of(ranks: int, n: int, dtype: Dtype) -> NDArray[Any]:
    """Integers of the whole range; floats whose products are exact in 32 bits, but not in 16."""
    rng = np.random.default_rng(n)
    if dtype.kind in "iu":
        return rng.integers(0, 256, (ranks, n * dtype.itemsize), np.uint8).view(dtype)
    real, imaginary = rng.integers(-31, 32, (2, ranks, n)) / 8
    return np.asarray({"b": real > 0, "c": real + 1j * imaginary}.get(dtype.kind, real), dtype)


def reduced(rows: NDArray[Any], op: str) -> NDArray[Any]:
    wide = rows if rows.dtype.kind in "iubc" else rows.astype(np.float64)
    return np.asarray(functools.reduce(UFUNCS[op], wide), rows.dtype)


def faults_of(
    comm: Communicator, n: int, dtype: Dtype, algorithms: tuple[str, ...]
) -> Iterator[str]:
    rows, each = rows_of(comm.size, n, dtype), n // comm.size
    own, part = rows[comm.rank], np.zeros(each, dtype)
    for op in ops_of(dtype):
        want = reduced(rows, op)
        got = {name: comm.allreduce(own.copy(), op, name) for name in algorithms}
        comm.iallreduce(own, op, out=got.setdefault("iallreduce", np.zeros_like(own))).wait()
        yield from (f"{op} of {n} by {name}" for name in got if (got[name] != want).any())
        comm.reduce_scatter(own[: each * comm.size], part, op)
        if (part != want[comm.rank * each :][:each]).any():
            yield f"{op} of {n} by reduce_scatter"


@pytest.fixture(scope="module", params=list(product([True, False], [None, 1, 2])), ids=str)
def laid_out(request: pytest.FixtureRequest) -> Iterator[Communicator]:
    check, node_size = request.param
    with Communicator(MPI.COMM_WORLD, check=check, node_size=node_size) as comm:
        yield comm


@pytest.fixture(scope="module")
def unchecked() -> Iterator[Communicator]:
    with Communicator(MPI.COMM_WORLD, check=False) as comm:
        yield comm


@pytest.fixture
def without_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(LibraryReducer, "reduce")


@pytest.fixture(params=["baseline", "avx2", "avx512"])
def mixed_isas(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give the even ranks one instruction set; the others keep the best."""
    module = native.load()
    assert module is not None
    if request.param not in module.isas():
        pytest.skip(f"expected: this processor has no {request.param}")
    before = module.isa()
    module.set_isa(before if MPI.COMM_WORLD.rank % 2 else request.param)
    yield
    module.set_isa(before)


@pytest.mark.usefixtures("without_library")
@pytest.mark.parametrize("dtype", ALL_DTYPES, ids=str)
@pytest.mark.parametrize(
    "sizes", [(0, 16, 1237), pytest.param((300_007,), marks=pytest.mark.medium)], ids=str
)
def test_kernels_equal_numpy(
    laid_out: Communicator, report_faults: Report, dtype: Dtype, sizes: tuple[int, ...]
) -> None:
    algorithms = (*ALGORITHMS, "shared") if laid_out.shape.nodes == 1 else ALGORITHMS
    lengths = [nbytes // dtype.itemsize for nbytes in sizes]
    report_faults([fault for n in lengths for fault in faults_of(laid_out, n, dtype, algorithms)])


@pytest.mark.parametrize("dtype", ALL_DTYPES, ids=str)
def test_without_the_native_module(report_faults: Report, dtype: Dtype) -> None:
    with Communicator(MPI.COMM_WORLD, backend="reference") as comm:
        report_faults(list(faults_of(comm, 37, dtype, ("auto", "mpi"))))


@pytest.mark.usefixtures("mixed_isas")
@pytest.mark.parametrize("dtype", ALL_DTYPES, ids=str)
def test_instruction_sets_equal_numpy(
    unchecked: Communicator, report_faults: Report, dtype: Dtype
) -> None:
    report_faults(list(faults_of(unchecked, 1237, dtype, ("shared", "ring"))))


@pytest.mark.usefixtures("mixed_isas")
@pytest.mark.parametrize("dtype", [one for one in ALL_DTYPES if one.kind not in "iub"], ids=str)
def test_products_of_any_bits_agree(unchecked: Communicator, dtype: Dtype) -> None:
    own = np.random.default_rng(unchecked.rank).integers(0, 256, 4000, np.uint8)
    own[1:1000:2] |= 0x7F  # NaNs of either sign, with many payloads
    own[:1000:2] |= 0xF0
    got = [unchecked.allreduce(own.view(dtype).copy(), "prod", name) for name in ALGORITHMS]
    assert len(set(MPI.COMM_WORLD.allgather(np.stack(got).tobytes()))) == 1


@pytest.mark.mpi(min_size=3)
def test_the_product_of_a_node_may_exceed_float16(
    laid_out: Communicator, report_faults: Report
) -> None:
    own = np.full(50_000, 1024 if laid_out.rank < 2 else 1 / 32, np.float16)
    want = 2.0 ** (30 - 5 * laid_out.size)
    report_faults([] if (laid_out.allreduce(own, "prod") == want).all() else [f"got {own[0]}"])


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", ALL_DTYPES, ids=str)
@pytest.mark.parametrize("node_size", [None, 1])
def test_the_fast_entry_agrees_with_python(
    report_faults: Report, dtype: Dtype, node_size: int | None
) -> None:
    spellings = [(op, MPI_OPS[op]) for op in ops_of(dtype)]
    spellings += LOGICAL.items() if dtype.kind == "b" else []
    faults = []
    with Communicator(MPI.COMM_WORLD, check=False, node_size=node_size) as comm:
        rows = rows_of(comm.size, 6000, dtype).reshape(comm.size, 2, -1)
        for op, mpi_op in spellings:
            own = rows[comm.rank].copy("F" if comm.rank else "C")  # Python converts the order
            with pytest.MonkeyPatch.context() as patch:
                if comm.rank == 0:
                    patch.setattr(comm, "_allreduce", None)
                comm.allreduce(own, mpi_op)
            faults += [op] if (own != reduced(rows, op)).any() else []
    report_faults(faults)


@pytest.mark.parametrize(
    ("dtype", "op"),
    [("u1", MPI.LAND), ("?", "mean"), ("i2", "mean"), ("f2", "or"), ("c8", "max"), ("G", "prod")],
)
def test_the_fast_entry_refuses_other_pairs(unchecked: Communicator, dtype: str, op: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=r"needs|must be"):
        unchecked.allreduce(np.zeros(3, dtype), op)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "calls", [(("xor", "bool"), ("prod", "complex128")), (("min", "uint8"), ("min", "int8"))]
)
def test_a_mismatch_names_both_calls(
    unchecked: Communicator, calls: tuple[tuple[str, str], ...]
) -> None:
    op, dtype = calls[min(unchecked.rank, 1)]
    with pytest.raises(CollectiveMismatch) as caught:
        unchecked.allreduce(np.zeros(5, dtype), op)
    assert all(f"{op} of 5 {dtype}" in str(caught.value) for op, dtype in calls)
