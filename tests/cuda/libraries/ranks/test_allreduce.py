"""All-reduce of arrays on a GPU."""

import cupy
import ml_dtypes
import numpy as np
import pytest

from paropt_hpc.comm.core.buffers import DTYPES
from paropt_hpc.comm.gpu import aware_mpi
from paropt_hpc.comm.gpu import staging as gpu_allreduce
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import device, message, quantize

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3, 4)]


def values(rank, n, dtype):
    """Small multiples of 1/8: their sums are exact in every order."""
    drawn = np.random.default_rng([n, rank]).integers(-40, 41, n)
    return (drawn if np.dtype(dtype).kind == "i" else drawn / 8).astype(dtype)


def reduced(comm, n, dtype, op):
    wide = np.stack([values(rank, n, dtype).astype(np.float64) for rank in range(comm.size)])
    return getattr(np, op)(wide, axis=0).astype(dtype)


def faults_of(comm, n, dtype, op, algorithm, out=False):
    own = cupy.asarray(values(comm.rank, n, dtype))
    target = cupy.empty_like(own) if out else own
    comm.allreduce(own, op, algorithm, target if out else None)
    faults = []
    if target.get().tobytes() != reduced(comm, n, dtype, op).tobytes():
        faults.append(f"{op} of {n} {np.dtype(dtype)} by {algorithm}")
    if out and own.get().tobytes() != values(comm.rank, n, dtype).tobytes():
        faults.append("the input was overwritten")
    return faults


@pytest.mark.parametrize("segments", [1, 2, 3, 4, 9])
def test_staged_through_the_host_in_segments(segments, comm, monkeypatch, report_faults):
    monkeypatch.setattr(gpu_allreduce, "STAGE_BYTES", 256)
    n = 64 * segments - 5
    faults = faults_of(comm, n, np.float32, "sum", "auto")
    report_faults(faults + faults_of(comm, n, np.float32, "mean", "ring", out=True))


@pytest.mark.mpi(min_size=2)
def test_staging_copies_each_entry_once_each_way(comm, counting, monkeypatch):
    monkeypatch.setattr(gpu_allreduce, "STAGE_BYTES", 256)
    with counting() as counts:
        comm.allreduce(array := cupy.ones(571, np.float32))
    assert (array.get() == comm.size).all()
    if counts:
        assert counts.to_host == counts.to_device == array.nbytes
        assert (counts.largest_transfer, counts.pageable) == (256, 0)
    assert comm.memory_bytes >= 3 * 256


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_all_types_and_operations(dtype, comm, monkeypatch, report_faults):
    monkeypatch.setattr(gpu_allreduce, "STAGE_BYTES", 100)
    faults = []
    for op in ("sum", "min", "max") + (() if dtype.kind == "i" else ("mean",)):
        for n in (0, 1, 77):
            faults += faults_of(comm, n, dtype, op, "auto")
    report_faults(faults)


def test_the_next_segment_is_copied_while_one_is_reduced(runtime, monkeypatch):
    monkeypatch.setattr(gpu_allreduce, "STAGE_BYTES", 8)
    array, staging, seen = cupy.asarray(np.arange(5.0)), gpu_allreduce.Staging(), []

    def work(segment):
        seen.append((segment.tolist(), runtime.pending()))
        segment += 1

    view = device.view(array)
    staging.run(view, view, work)
    # In flight: the segment after this one, and up to two before it.
    assert seen == [([0.0], 1), ([1.0], 2), ([2.0], 3), ([3.0], 3), ([4.0], 2)]
    np.testing.assert_array_equal(array.get(), np.arange(1.0, 6.0))


@pytest.mark.parametrize("op", ["sum", "mean"])
@pytest.mark.parametrize("algorithm", ["auto", "ring", "mpi"])
def test_gpu_aware_mpi(algorithm, op, comm, aware_mpi, report_faults):
    faults = []
    for n in (0, 1, 2, 5, 1000):
        faults += faults_of(comm, n, np.float64, op, algorithm)
        faults += faults_of(comm, n, np.float32, op, algorithm, out=True)
    report_faults(faults)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("algorithm", ["auto", "ring", "mpi"])
def test_gpu_aware_mpi_needs_no_copies(algorithm, comm, aware_mpi, runtime):
    with runtime.counted() as counts:
        comm.allreduce(cupy.zeros(1000, np.float32), "mean", algorithm)
    assert counts.to_host == counts.to_device == 0 < counts.mpi_buffers


def test_reductions_without_a_gpu_kernel(comm, aware_mpi, report_faults):
    faults = faults_of(comm, 9, ml_dtypes.bfloat16, "mean", "mpi")
    faults += faults_of(comm, 9, np.float32, "max", "auto")
    report_faults(faults)


def test_a_bad_variable_on_one_rank_is_an_error_on_all(comm, monkeypatch):
    if comm.rank == comm.size - 1:
        monkeypatch.setenv(aware_mpi.VARIABLE, "perhaps")
    if comm.size > 1:
        with pytest.raises(ConfigError, match="must be 0, 1 or auto, got 'perhaps'"):
            comm.allreduce(cupy.zeros(3, np.float32))


def test_nccl(comm, report_faults):
    faults = faults_of(comm, 50, np.float32, "mean", "nccl")
    faults += faults_of(comm, 50, np.int64, "max", "nccl", out=True)
    report_faults(faults)
    with pytest.raises(ConfigError, match="'nccl' is for arrays on a GPU"):
        comm.allreduce(np.zeros(3), algorithm="nccl")
    if comm.size > 1:
        with pytest.raises(TypeError, match=r"'nccl' takes float32, .*, got float16"):
            comm.allreduce(cupy.zeros(3, np.float16), algorithm="nccl")


def test_a_missing_nccl_is_named(comm, hide_nccl):
    if comm.size > 1:
        hide_nccl()
        with pytest.raises(ConfigError, match="nvidia-nccl-cu13"):
            comm.allreduce(cupy.zeros(3, np.float32), algorithm="nccl")


def test_nccl_needs_a_gpu_for_every_rank(comm, monkeypatch):
    monkeypatch.delenv("NCCL_HOSTID", raising=False)
    device.use(0)
    if comm.size > 1:
        with pytest.raises(ConfigError, match=r"ranks 0 and 1 share one on .* NCCL_HOSTID"):
            comm.allreduce(cupy.zeros(3, np.float32), algorithm="nccl")


def test_broadcast_and_iallreduce(comm, monkeypatch):
    monkeypatch.setattr(gpu_allreduce, "STAGE_BYTES", 64)
    array = cupy.asarray(values(comm.rank, 100, np.float64))
    comm.broadcast(array, comm.size - 1)
    np.testing.assert_array_equal(array.get(), values(comm.size - 1, 100, np.float64))
    request = comm.iallreduce(array, "sum")
    request.wait()
    np.testing.assert_array_equal(array.get(), comm.size * values(comm.size - 1, 100, np.float64))


def test_arguments(comm):
    with pytest.raises(TypeError, match=r"buffer must be float32, .*, got uint8"):
        comm.allreduce(cupy.zeros(3, np.uint8))
    with pytest.raises(ValueError, match="buffer must be contiguous"):
        comm.allreduce(cupy.zeros(6, np.float32)[::2])
    with pytest.raises(TypeError, match="out must be on the GPU like buffer, got ndarray"):
        comm.allreduce(cupy.zeros(3, np.float32), out=np.zeros(3, np.float32))
    with pytest.raises(ValueError, match="out must match buffer"):
        comm.allreduce(cupy.zeros(3, np.float32), out=cupy.zeros(4, np.float32))
    whole = cupy.zeros(6, np.float32)
    with pytest.raises(ValueError, match="not overlap it"):
        comm.allreduce(whole[:4], out=whole[2:])
    with pytest.raises(TypeError, match="op 'mean' needs floats"):
        comm.allreduce(cupy.zeros(3, np.int32), "mean")


def sparse(rank, n, k):
    rng = np.random.default_rng([rank, n, k])
    indices = np.sort(rng.choice(n, k, replace=False)).astype(np.uint32)
    return indices, rng.standard_normal(k, np.float32)


@pytest.mark.parametrize("scheme", ["auto", "allgather", "split", "reselect", "dense"])
def test_sparse_sums_are_those_of_the_host(scheme, comm, report_faults):
    faults = []
    for n, k in ((1, 1), (100, 0), (3000, 60), (3000, 2000)):
        indices, values = sparse(comm.rank, n, k)
        here = np.full(n, np.nan, np.float32)
        expected = sparse_allreduce(comm, message.encode(indices, values, n), here, scheme)
        there = cupy.asarray(np.full(n, np.nan, np.float32))
        data = message.encode(cupy.asarray(indices), cupy.asarray(values), n)
        result = sparse_allreduce(comm, data, there, scheme, op="sum")
        if scheme != "auto" and there.get().tobytes() != here.tobytes():
            faults.append(f"{scheme}: {k} of {n}")
        for name in ("dropped_indices", "dropped_values"):
            if scheme != "auto" and not np.array_equal(
                getattr(result, name).get(), getattr(expected, name)
            ):
                faults.append(f"{scheme}: {name}")
        if scheme == "auto" and not np.allclose(there.get(), here, atol=1e-6):
            faults.append(f"auto took {result.scheme}")
    report_faults(faults)


@pytest.mark.parametrize("scheme", ["allgather", "split", "reselect"])
def test_a_sparse_sum_copies_only_messages(scheme, comm, runtime):
    data = message.encode(*map(cupy.asarray, sparse(comm.rank, 3000, 60)), 3000)
    with runtime.counted() as counts:
        sparse_allreduce(comm, data, cupy.empty(3000, np.float32), scheme)
    assert counts.largest_transfer < 1500


def test_a_quantised_message_is_copied_as_encoded(comm, counting):
    n = 1000
    values = cupy.asarray(np.linspace(-1, 1, n, dtype=np.float32))
    data = message.encode(None, quantize.encode(values, "int8"), n)
    there = cupy.empty(n, np.float32)
    with counting() as counts:
        sparse_allreduce(comm, data, there, "allgather", op="mean")
    np.testing.assert_allclose(there.get(), values.get(), atol=1e-2)
    if counts:
        assert counts.to_host < 1.5 * data.size  # with headers and flags


@pytest.mark.parametrize("algorithm", ["ring", "mpi", "shared"])
def test_the_stream_is_awaited_on_the_gpu_of_the_array(algorithm, comm, aware_mpi, own_gpu):
    with cupy.cuda.Device((own_gpu + 1) % device.count()):
        array, out = cupy.asarray(values(comm.rank, 9, np.float32)), cupy.empty(9, np.float32)
    comm.allreduce(array, "mean", algorithm, out)
    assert cupy.cuda.Device().id == own_gpu
    np.testing.assert_array_equal(out.get(), reduced(comm, 9, np.float32, "mean"))


def test_the_library_gets_no_nonblocking_reduction(comm, aware_mpi, monkeypatch):
    """Open MPI has none for memory of a GPU."""

    class Blocking(type(comm.transport.mpi)):
        Iallreduce = None

    with monkeypatch.context() as patch:
        patch.setattr(comm.transport, "_comm", Blocking(comm.transport.mpi))
        assert not faults_of(comm, 9, np.float32, "sum", "mpi")
