"""By NCCL a step follows a plan: the host enqueues it, and seldom waits."""

import sys
from types import SimpleNamespace

import cupy
import ml_dtypes
import numpy as np
import pytest
import software_gpu
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.averaging import selftest_methods
from paropt_hpc.comm.core import polling
from paropt_hpc.comm.gpu import nccl as _nccl
from paropt_hpc.comm.gpu import sums
from paropt_hpc.errors import CollectiveMismatch, CollectiveTimeout, ConfigError, RankFailed
from paropt_hpc.exchange.topk import sender as _bounded
from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi(min_size=2)

N = 4096 + 8 + 3 * 256  # neither the ring's chunks nor the shards of few bits are aligned
TOP_K, BOUNDED = {"density": 0.1}, {"density": 0.04, "bits": 2}
BY_NODES = {"hierarchical": True}
METHODS = [{}, {"bits": 4}, TOP_K, TOP_K | BY_NODES, BOUNDED, BOUNDED | BY_NODES]


@pytest.fixture(autouse=True)
def by_nccl(monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "1")


@pytest.fixture
def transfers(monkeypatch):
    """The address, the count and the peer or the type of all that NCCL gets."""
    seen = []

    class Watched(device.required().NcclCommunicator):
        def exchange(self, sends, receives, stream):
            seen.extend(SimpleNamespace(address=data.pointer, to=peer) for peer, data in sends)
            seen.extend(SimpleNamespace(address=data.pointer, to=None) for _, data in receives)
            super().exchange(sends, receives, stream)

        def allreduce(self, vectors, stream):
            seen.extend((one.size, one.dtype) for one, _ in vectors)
            super().allreduce(vectors, stream)

    monkeypatch.setattr(device.required(), "NcclCommunicator", Watched)
    return seen


def pairs(world, **options):
    return placed(world, world.rank // 2, **options)


def values(comm, n=N, dtype="f4", step=0):
    return np.random.default_rng([comm.rank, n, step]).standard_normal(n).astype(dtype)


def counted(counting, comm, n=N, **options):
    average, gradient = Averager(comm, **options), cupy.asarray(values(comm, n))
    on_host = Averager(comm, **options)
    for _ in range(2):
        average(gradient)
        on_host(values(comm, n))
    with counting() as counts:
        average(gradient, out=gradient)
        assert counts is None or not software_gpu.pending()
    np.testing.assert_allclose(gradient.get(), on_host(values(comm, n)), atol=1e-5)
    if counts:
        assert counts.allocations == counts.pinned_allocations == 0
    return counts


@pytest.mark.parametrize("options", METHODS[:2], ids=str)
def test_two_groups_and_one_wait(options, comm, counting):
    counts = counted(counting, comm, **options)
    if counts:
        assert counts.waits == 1
        assert counts.nccl_groups == (1 if options and comm.size == 2 else 2)


def test_a_long_vector_takes_two_groups_per_segment(comm, counting, monkeypatch):
    monkeypatch.setattr(sums, "SEGMENT_BYTES", limit := 512 * (comm.size - 1))
    counts = counted(counting, comm, n := 3 * 128 * comm.size)
    if not counts:
        return
    assert (counts.nccl_groups, counts.waits) == (6, 1)
    vector, before = cupy.zeros(10 * n, "f4"), software_gpu.allocated()
    comm.allreduce(vector)
    assert software_gpu.allocated() - before < limit


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("options", [{"bits": 4}, *METHODS[2:]], ids=str)
def test_two_nodes_wait_at_most_five_times(options, world, counting):
    with pairs(world) as comm:
        counts = counted(counting, comm, **options)
    if counts:
        assert counts.waits <= 5
        assert max(counts.to_host, counts.to_device) <= 512


@pytest.mark.parametrize("start", [0, 1])
@pytest.mark.parametrize("options", [*METHODS, {"topology": "ring"}], ids=str)
def test_nccl_gets_only_aligned_addresses(options, start, world, transfers):
    with pairs(world) if "hierarchical" in options else placed(world, 0) as comm:
        here, there = (Averager(comm, **options) for _ in range(2))
        gradient = values(comm, N + 1)
        moved = cupy.asarray(gradient)[start * (comm.rank != 1) :][:N]
        expected = here(moved.get())
        np.testing.assert_allclose(there(moved, out=moved).get(), expected, atol=1e-6)
    assert transfers
    assert not [one for one in transfers if one.address % 16]


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("dtype", ["f4", "f2"])
def test_long_vectors_go_around_the_nodes(dtype, world, transfers, monkeypatch):
    """Sent directly, the data of a large node would cross its link once for each of its ranks."""
    for name, value in {"_MIN_RING_BYTES": 0, "_MAX_LINK_LOAD": 0, "SEGMENT_BYTES": 384}.items():
        monkeypatch.setattr(sums, name, value)
    with pairs(world) as comm:
        for n in 2, 301:
            here = values(comm, n, dtype)
            there = comm.allreduce(cupy.asarray(here), "mean").get()
            assert there.tobytes() == comm.allreduce(here, "mean", "ring").tobytes()
    assert dtype == "f2" or {one.to for one in transfers} == {None, (world.rank + 1) % world.size}
    assert sums._link_load([range(4), range(4, 8)], 8) == 16 / 7


@pytest.mark.parametrize("route", ["1", "0"])
@pytest.mark.parametrize(("gathering", "dtype", "bits"), [(4, "f4", 2), (1, "f4", 4), (1, "f8", 8)])
def test_top_k_with_bits_has_the_bits_of_the_host(
    route, gathering, dtype, bits, world, monkeypatch
):
    monkeypatch.setenv("PAROPT_NCCL", route)
    monkeypatch.setattr(_bounded, "MAX_GATHERING_NODES", gathering)
    options = {"density": 0.1, "bits": bits, "warmup_steps": 1, "hierarchical": bits != 4}
    tiny = 100 * np.finfo(dtype).smallest_subnormal
    with pairs(world) if world.size > 2 else placed(world, world.rank) as comm:
        here, there = Averager(comm, **options), Averager(comm, **options)
        for step, factor in enumerate([tiny, 1, 1]):
            gradient = values(comm, N, dtype, step) * factor
            gradient[: N // 2 * (step == 0) + 2000] = 0
            gradient[-1] = np.inf if (step, comm.rank) == (2, 1) else 0
            np.testing.assert_array_equal(there(cupy.asarray(gradient)).get(), here(gradient))
        np.testing.assert_equal(there.state_dict(), here.state_dict())


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_other_arrays_on_one_rank_are_an_error_on_all(options, world):
    comm = pairs(world)
    (average := Averager(comm, **options))(gradient := cupy.asarray(values(comm)))
    with pytest.raises(ConfigError if comm.rank == 1 else RankFailed, match="as in the first call"):
        average(gradient[: N - (comm.rank == 1)])
    cupy.cuda.Device().synchronize()
    comm.abandon()


@pytest.mark.parametrize("options", METHODS[:2], ids=str)
def test_calls_in_another_order_are_an_error_on_all(options, comm):
    calls = [(Averager(comm, **options), cupy.asarray(values(comm, n))) for n in (N, N + 4)]
    for average, gradient in calls:
        average(gradient)
    average, gradient = calls[comm.rank == 1]
    with pytest.raises(
        CollectiveMismatch, match=f"rank 0 is in the mean of {N} .* rank 1 in .* {N + 4}"
    ):
        average(gradient)
    assert comm.allreduce(cupy.ones(1, "f4")).get() == comm.size


def test_a_misaligned_vector_keeps_the_bound_on_scratch(comm, runtime, monkeypatch):
    monkeypatch.setattr(sums, "SEGMENT_BYTES", limit := 4096)
    monkeypatch.setattr(_nccl, "_MAX_STAGING", limit // 2)
    vector = cupy.ones(10_001, "f4")
    comm.allreduce(vector[:4].copy())
    before = runtime.allocated()
    assert (comm.allreduce(vector[1:]).get() == comm.size).all()
    assert runtime.allocated() - before < 1.75 * limit


@pytest.mark.mpi(min_size=4)
def test_many_ranks_have_only_two_peers(world, transfers, monkeypatch):
    monkeypatch.setattr(sums, "_MAX_DIRECT_RANKS", 3)
    with placed(world, world.rank) as comm:
        assert comm.allreduce(cupy.ones(9, "f4")).tolist() == [4] * 9
    assert {one.to for one in transfers} == {None, (world.rank + 1) % world.size}


def test_an_nccl_that_cannot_start_is_named_and_leaves_the_communicator_usable(comm, monkeypatch):
    assert not selftest_methods.why_no_nccl(comm)

    def broken(*_):
        raise device.required().NcclError("unhandled system error")

    monkeypatch.setattr(device.required(), "NcclCommunicator", broken)
    assert "NcclError" in selftest_methods.why_no_nccl(comm)
    assert comm.allreduce(np.ones(1)) == comm.size


@pytest.mark.parametrize("fault", ["absent", "stops", "raises"])
def test_a_rank_that_drops_out_hangs_nobody(fault, world, monkeypatch):
    comm = placed(world, 0)
    (average := Averager(comm))(gradient := cupy.asarray(values(comm)))
    comm.timeout = 0.5 if fault != "raises" else 30

    def drop_out(*_):
        if fault == "stops":
            world.Barrier()
        raise MemoryError("amid the step")

    if comm.rank != 1:
        with pytest.raises(RankFailed if fault == "raises" else CollectiveTimeout):
            average(gradient)
    elif fault != "absent":
        monkeypatch.setattr(sums._Plan, "run", drop_out)
        with pytest.raises(MemoryError):
            average(gradient)
    cupy.cuda.Device().synchronize()  # no kernel is left waiting
    if (fault, comm.rank) != ("stops", 1):
        world.Barrier()
    comm.abandon()


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_a_step_follows_the_current_stream(options, world):
    with pairs(world) as comm:
        here, there = Averager(comm, **options), Averager(comm, **options)
        for step in range(2):
            parts = np.split(values(comm, step=step), 2)
            with cupy.cuda.Stream(non_blocking=True):
                results = there([cupy.asarray(part).copy() for part in parts])
            for one, expected in zip(results, here(parts), strict=True):
                np.testing.assert_allclose(one.get(), expected, atol=1e-6)


def test_tensors_are_asked_for_their_addresses(comm, monkeypatch):
    """PyTorch cannot run here, so these tensors wrap CuPy's arrays."""
    exported = []

    class Tensor:
        is_cuda, is_cpu, is_meta, layout = True, False, False, "strided"

        def __init__(self, array):
            self.array, self.shape, self.dtype = array, array.shape, f"torch.{array.dtype}"
            self.device = SimpleNamespace(type="cuda", index=array.device.id)
            self.is_complex = lambda: False
            self.detach, self.data_ptr = lambda: self, lambda: array.data.ptr
            self.is_contiguous, self.get_device = lambda: True, lambda: array.device.id
            self.numel, self.element_size = lambda: array.size, lambda: array.itemsize

        def storage_offset(self):
            return 0

        @property
        def __cuda_array_interface__(self):
            exported.append(self)
            return self.array.__cuda_array_interface__

    torch = SimpleNamespace(Tensor=Tensor, nn=SimpleNamespace(Parameter=Tensor), float32="f4")
    torch._C = SimpleNamespace(_cuda_getCurrentRawStream=lambda number: 0)
    torch.strided, torch.empty = "strided", lambda n, dtype, device: Tensor(cupy.empty(n, dtype))
    torch.cuda = SimpleNamespace(is_initialized=lambda: True, is_current_stream_capturing=bool)
    monkeypatch.setitem(sys.modules, "torch", torch)
    average = Averager(comm)
    for _ in range(2):
        tensors = [Tensor(cupy.full(n, n * comm.rank, "f4")) for n in (2, 4, 6)]
        exported.clear()
        average(tensors, out=tensors)
    assert not exported
    assert [one.array.tolist() for one in tensors] == [
        [n * (comm.size - 1) / 2] * n for n in (2, 4, 6)
    ]


def test_nccls_own_mean_gets_the_dtypes_of_the_arrays(world, transfers, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    forms = [(5, "f2"), (4, "f4"), (0, "f8"), (3, ml_dtypes.bfloat16), (6, "f2")]
    half, single, brain = np.float16, np.float32, ml_dtypes.bfloat16
    with placed(world, 0) as comm:
        arrays = [np.full(n, 12 * comm.rank, dtype) for n, dtype in forms]
        arrays[0][:] = 49152  # whose sum would overflow
        here, there, moved = Averager(comm), Averager(comm), list(map(device.as_device, arrays))
        calls = [{}, {"samples": comm.size * (comm.rank > 0) + 99}, {"out": moved}]
        for call in calls:
            transfers.clear()
            expected = here(arrays, samples=call.get("samples"))
            for one, other in zip(there(moved, **call), expected, strict=True):
                found = device.as_host(one)
                assert found.dtype == other.dtype
                np.testing.assert_allclose(found.astype("f8"), other.astype("f8"), rtol=0.02)
            assert transfers == [(11, half), (4, single), (3, brain)]
        transfers.clear()
        assert Averager(comm)(cupy.full(7, comm.rank, "f4"))[0] == (comm.size - 1) / 2
        assert comm.allreduce(cupy.ones(2, "f4")).tolist() == [comm.size] * 2
        assert transfers == [(7, single), (2, single)]


@pytest.mark.parametrize("dtype", ["f4", "f8", ml_dtypes.bfloat16])
def test_nccls_own_mean_of_whole_numbers_is_rounded_once(dtype, comm, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    terms = np.arange(100)
    mean = Averager(comm)(device.as_device((terms * (comm.rank == 0)).astype(dtype)))
    assert device.as_host(mean).tobytes() == (terms / comm.size).astype(dtype).tobytes()


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("dtype", ["f2", ml_dtypes.bfloat16])
def test_nccls_sum_of_16_bits_is_added_in_float32(dtype, world, counting, transfers, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    monkeypatch.setattr(sums, "SEGMENT_BYTES", 4096)
    terms = np.random.default_rng(0).integers(-3000, 3000, (world.size, 2501)).astype(dtype)
    terms[:, 0] = 60000  # the sum overflows float16
    with np.errstate(over="ignore"):
        expected = terms.astype("f4").sum(0).astype(dtype)
    with placed(world, 0) as comm:
        own = device.as_device(terms[comm.rank])
        with counting() as counts:
            comm.allreduce(own)
        if counts:
            assert counts.to_host < 100
        assert device.as_host(own).tobytes() == expected.tobytes()
        assert transfers == [(n, np.float32) for n in (1024, 1024, 453)]


def test_a_timeout_does_not_wait_for_another_communicator(world):
    comms, params = [placed(world, 0) for _ in range(2)], cupy.ones(50, "f4")
    both = [Averager(comm, topology="ring", overlap=True) for comm in comms]
    for gossip in both * (3 if world.rank == 0 else 2):
        gossip(params, out=params)
    if world.rank == 0:
        comms[0].timeout = 0.5
        with pytest.raises(CollectiveTimeout):
            both[0](params, out=params)
        assert not software_gpu.IS_ACTIVE or software_gpu.pending()  # the other transfer
    world.Barrier()
    for comm in comms:
        comm.abandon()


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize(
    "options", [{}, {"bits": 4}, {"bits": 4, "overlap": True}, {"exact": True}], ids=str
)
def test_gossip_by_nodes_waits_once_and_asks_no_other_ranks(options, world, counting, monkeypatch):
    with pairs(world) as comm:
        gossip = Averager(comm, topology="mesh", hierarchical=True, **options)
        on_host = Averager(comm, topology="mesh", hierarchical=True, **options)
        expected = [on_host(values(comm)) for _ in range(2)][-1]
        gossip(params := cupy.asarray(values(comm)))
        with monkeypatch.context() as patch, counting() as counts:
            patch.delattr(type(comm.transport), "gather_rows")
            gossip(params, out=params)
        np.testing.assert_allclose(params.get(), expected, atol=1e-5)
        if counts:
            assert counts.waits == 1


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("fault", ["absent", "order"])
def test_a_fault_in_gossip_by_nodes_reaches_all_ranks(fault, world):
    comm, vectors = pairs(world), [cupy.ones(n, "f4") for n in (N, N + 4)]
    both = [Averager(comm, topology="mesh", hierarchical=True) for _ in vectors]
    for gossip, vector in zip(both, vectors, strict=True):
        gossip(vector)
    if fault == "order":
        with pytest.raises((CollectiveMismatch, RankFailed), match=f"rank 1 in gossip on {N + 4}"):
            both[comm.rank == 1](vectors[comm.rank == 1])
    elif comm.rank != 1:
        comm.timeout = 0.5
        with pytest.raises(CollectiveTimeout, match="rank 1"):
            both[0](vectors[0])
    cupy.cuda.Device().synchronize()  # no kernel is left waiting
    world.Barrier()
    comm.abandon()


def test_all_ranks_must_ask_for_nccls_own_mean(comm, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce" if comm.rank == 1 else "1")
    with pytest.raises(ConfigError, match="it is allreduce on rank 1 and not on rank 0"):
        Averager(comm)(cupy.ones(3, "f4"))


@pytest.mark.parametrize("algorithm", ["auto", "nccl"])
def test_another_communicator_follows_overlapped_gossip(algorithm, world):
    with placed(world, 0) as one, placed(world, 0) as other:
        here, there = (Averager(one, topology="ring", overlap=True) for _ in range(2))
        for step in range(3):
            mixed = there(cupy.asarray(params := values(one, 50, step=step)))
            total = other.allreduce(cupy.asarray(np.ones(3, "f4")), "sum", algorithm)
            assert total.tolist() == [world.size] * 3
            np.testing.assert_allclose(mixed.get(), here(params), atol=1e-6)


def python_calls(function):
    """Count the calls of Python and of C, but not those of the polling, whose number varies."""
    calls, depth = 0, 0

    def count(frame, event, _):
        nonlocal calls, depth
        if frame.f_code is polling.poll.__code__ and event in ("call", "return"):
            depth += 1 if event == "call" else -1
        calls += not depth and event in ("call", "c_call")

    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize(
    ("options", "count", "released"),  # release 0.8.0 makes more than these
    [({}, 1, 3500), ({}, 148, 9100), ({"bits": 4}, 1, 3500), ({"bits": 4}, 148, 9100)],
    ids=str,
)
def test_python_makes_a_fifth_of_the_calls(options, count, released, world):
    with placed(world, 0) as comm:
        arrays = [cupy.asarray(values(comm, 148 * 32 // count)) for _ in range(count)]
        average = Averager(comm, **options)
        calls = min(python_calls(lambda: average(arrays, out=arrays)) for _ in range(3))
    assert calls <= 0.2 * released
