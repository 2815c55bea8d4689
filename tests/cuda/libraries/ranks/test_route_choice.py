"""Every route of device memory gives the bits of the host, within its budget of waits and bytes."""

import cupy
import ml_dtypes
import numpy as np
import pytest
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.cluster import selftest
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu import nccl, route_choice, sums
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.compress import Quantize, TopK
from paropt_hpc.errors import CollectiveTimeout, ConfigError, MessageError, RankFailed
from paropt_hpc.exchange import FewBits, Sparse, sparse_allreduce
from paropt_hpc.exchange.topk.sparse_exchange import SparseConfig
from paropt_hpc.kernels import arrays, device, message, quantize

pytestmark = pytest.mark.mpi(min_size=2)

N = 4500
LAYOUTS = {"one": [0, 0, 0, 0], "pairs": [0, 0, 1, 1], "unequal": [0, 1, 0, 0]}


def by_nodes(comm, **options):
    return SparseConfig(hierarchical=True).build(comm, TopK(0.02, **options))


EXCHANGES = {
    "2 bits": lambda comm: FewBits(comm, 2),
    "4 bits": lambda comm: FewBits(comm, 4),
    "int8": lambda comm: Sparse(comm, Quantize("int8")),
    "top-k": lambda comm: Sparse(comm, TopK(0.02, momentum=0.5, overshoot=1.5), "allgather"),
    "by nodes": by_nodes,
    "reselect": lambda comm: Sparse(
        comm, TopK(0.02, values="int8", momentum=0.5, overshoot=1.5), "reselect"
    ),
}


@pytest.fixture(params=["pinned", "mpi", "nccl"])
def route(request, monkeypatch):
    monkeypatch.setenv("PAROPT_GPU_MPI", "0")
    monkeypatch.setenv("PAROPT_NCCL", str(int(request.param == "nccl")))
    if request.param == "mpi":
        request.getfixturevalue("aware_mpi")
    return request.param


def only(*routes):
    return pytest.mark.parametrize("route", routes, indirect=True)


def on_nodes(world, layout, **options):
    return placed(world, LAYOUTS[layout][world.rank % 4], **options)


def values(rank, n=N, dtype="f4", step=0):
    return np.random.default_rng([rank, n, step]).standard_normal(n).astype(dtype)


def started(name, comm, xp, dtype="f4"):
    exchange = EXCHANGES[name](comm)
    exchange.start(N, np.dtype(dtype), xp)
    return exchange


def means(exchange, xp, steps, dtype="f4", factor=1):
    found = [xp.asarray(factor * values(exchange.comm.rank, N, dtype, step)) for step in steps]
    for gradient in found:
        exchange.finish(gradient)
    return np.stack([arrays.to_host(one) for one in found]).view(np.uint8)


@only("nccl")
def test_two_bits_by_nodes_leave_zeros_alone(route, world):
    with on_nodes(world, "pairs") as comm:
        found = []
        for xp in np, cupy:
            (exchange := by_nodes(comm, bits=2)).start(N, np.dtype("f4"), xp)
            factors = 0, np.arange(N) % 100 == 0
            found.append([means(exchange, xp, [0], factor=one).view("f4") for one in factors])
    np.testing.assert_array_equal(*found)
    assert np.flatnonzero(np.sum(found[0], axis=0)).tolist() == list(range(0, N, 100))


def test_open_batches_follow_their_streams(route, comm):
    right, left = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    arrived, batches = cupy.empty((2, 50), "f4"), []
    sent = cupy.asarray(np.full((2, 50), comm.rank, "f4"))
    cupy.cuda.Device().synchronize()
    with (stream := cupy.cuda.Stream(non_blocking=True)):
        for row in 0, 1:
            sent[row] += 10 * (row + 1)
            arrived[row].fill(-1)
            ways = [(right, sent[row])], [(left, arrived[row])]
            batches.append(connect(comm.transport, sent).post(Tag.GOSSIP, *ways))
    comm.allreduce(cupy.ones(9, "f4"))
    for batch in reversed(batches):
        batch.wait("swap")
    stream.synchronize()
    assert arrived.get().tolist() == [[left + 10] * 50, [left + 20] * 50]


@only("mpi", "nccl")
@pytest.mark.parametrize("dtype", ["f4", "f8", "f2", ml_dtypes.bfloat16])
def test_the_ring_has_the_bits_of_the_host(route, dtype, comm, monkeypatch, report_faults):
    monkeypatch.setattr(sums, "SEGMENT_BYTES", 128)
    faults, limits = [], ml_dtypes.finfo(dtype)
    for n in 0, 1, 3, 157:
        here = values(comm.rank, n, dtype)
        here[5:8] = [np.inf, limits.max, limits.smallest_subnormal][: len(here[5:8])]
        there = comm.allreduce(device.as_device(here), "mean")
        if device.as_host(there).tobytes() != comm.allreduce(here, "mean", "ring").tobytes():
            faults.append(f"{n} entries")
    report_faults(faults)


@pytest.mark.parametrize("name", ["star", "one-peer-exponential"])
def test_neighbors(route, name, comm, monkeypatch):
    monkeypatch.setattr(sums, "SEGMENT_BYTES", 512)
    graph, here = topology.make(name, comm.size), values(comm.rank, 157)
    connect(comm.transport, cupy.asarray(here))
    there = comm.neighbor_exchange(cupy.asarray(here), graph)
    comm.neighbor_exchange(here, graph)
    arrived = comm.neighbor_exchange_bytes(cupy.asarray(np.arange(comm.rank, dtype="u1")), graph)
    np.testing.assert_array_equal(there.get(), here)
    expected = [list(range(rank)) for rank in graph.neighbors(comm.rank).sources]
    assert [device.as_host(one.payload).tolist() for one in arrived] == expected


@pytest.mark.parametrize(
    ("name", "layout", "dtype"),
    [
        ("2 bits", "one", "f4"),
        ("2 bits", "unequal", "f8"),
        ("4 bits", "pairs", "f2"),
        ("int8", "one", "f4"),
        ("top-k", "pairs", "f4"),
        ("by nodes", "unequal", "f8"),
        ("reselect", "pairs", "f4"),
    ],
)
def test_a_run_moves_to_the_gpu_and_back(route, name, layout, dtype, world, monkeypatch):
    monkeypatch.setattr(sums, "SEGMENT_BYTES", 16_000)
    with on_nodes(world, layout) as comm:
        expected, found = means(started(name, comm, np, dtype), np, range(4), dtype), []
        state = None
        for xp, steps in (np, [0]), (cupy, [1, 2]), (np, [3]):
            exchange = started(name, comm, xp, dtype)
            if state is not None:
                exchange.load_state_dict(arrays.placed(state, xp.asarray))
            found.extend(means(exchange, xp, steps, dtype))
            state = arrays.placed(exchange.state_dict(), arrays.to_host)
    np.testing.assert_array_equal(found, expected)


@only("pinned", "mpi")
@pytest.mark.parametrize(
    ("name", "layout"), [("4 bits", "one"), ("4 bits", "pairs"), ("by nodes", "pairs")]
)
def test_some_ranks_have_no_gpu(route, name, layout, world):
    xp = np if world.rank == 1 and (name == "4 bits" or world.size > 2) else cupy
    with on_nodes(world, layout) as comm:
        found, expected = (means(started(name, comm, one), one, [0]) for one in (xp, np))
    np.testing.assert_array_equal(found, expected)


@only("pinned")
def test_a_loaded_state_is_kept_if_some_ranks_have_no_gpu(route, world):
    xp = np if world.rank == 1 else cupy
    with on_nodes(world, "pairs") as comm:
        means(original := started("2 bits", comm, np), np, [0])
        (resumed := started("2 bits", comm, xp)).load_state_dict(original.state_dict())
        np.testing.assert_array_equal(means(resumed, xp, [1, 2]), means(original, np, [1, 2]))


@pytest.mark.parametrize("name", ["top-k", "by nodes"])
def test_subnormal_numbers_are_kept(name, world):
    with on_nodes(world, "pairs") as comm:
        both = [means(started(name, comm, xp), xp, [0, 1], factor=1e-40) for xp in (np, cupy)]
    assert both[0].any()
    np.testing.assert_array_equal(*both)


def sparse(rank, n, k, kind=None):
    indices = np.sort(np.random.default_rng(rank).choice(n, k, replace=False)).astype(np.uint32)
    entries = values(rank, k)
    entries[1::7] = 0
    return message.encode(indices, quantize.encode(entries, kind) if kind else entries, n)


@only("nccl")
@pytest.mark.parametrize("scheme", ["allgather", "split", "reselect"])
@pytest.mark.parametrize(
    ("shape", "k", "kind"), [((), 1, None), ((9, 2), 0, None), ((20, 30), 90, "qsgd4")]
)
def test_sparse_sums_into_any_shape(route, scheme, shape, k, kind, comm):
    found = []
    for xp in np, cupy:
        total = xp.asarray(np.full(shape, np.nan, "f4"))
        data = xp.asarray(sparse(comm.rank, total.size, k, kind))
        result, dropped = sparse_allreduce(comm, data, total, scheme, op="mean"), np.zeros(600)
        dropped[cupy.asnumpy(result.dropped_indices)] = cupy.asnumpy(result.dropped_values)
        found.append((cupy.asnumpy(total).tobytes(), dropped.tolist(), result.imbalance))
    assert found[0] == found[1]


@only("pinned", "nccl")
@pytest.mark.parametrize("scheme", ["allgather", "split"])
def test_a_damaged_message_raises_on_all_ranks(route, scheme, comm):
    for place in -1, 0:
        data = sparse(comm.rank, 600, 20)
        data[place] ^= comm.rank == 1
        with pytest.raises(MessageError):
            sparse_allreduce(comm, cupy.asarray(data), cupy.empty(600, "f4"), scheme)


@only("nccl")
def test_the_dense_scheme_stays_on_the_gpu(route, comm, counting):
    data, here, there = sparse(comm.rank, 600, 90), np.empty(600, "f4"), cupy.empty(600, "f4")
    sparse_allreduce(comm, data, here, "dense")
    with counting() as counts:
        sparse_allreduce(comm, cupy.asarray(data), there, "dense")
    np.testing.assert_allclose(there.get(), here, atol=1e-6)
    if counts:
        assert counts.to_host < 256


def counted_step(counting, comm, n, **options):
    average, gradient = Averager(comm, **options), cupy.asarray(values(comm.rank, n))
    on_host = Averager(comm, **options)
    for _ in range(2):
        average(gradient)
        on_host(values(comm.rank, n))
    with counting() as counts:
        average(gradient, out=gradient)
    np.testing.assert_allclose(gradient.get(), on_host(values(comm.rank, n)), atol=1e-5)
    return counts


def test_a_top_k_mean_of_whole_values_waits_at_most_five_times(route, comm, counting):
    counts = counted_step(counting, comm, 1 << 13, density=0.1)
    if counts:
        assert counts.waits <= 5
        assert counts.allocations == counts.pinned_allocations == 0


@only("nccl")
@pytest.mark.parametrize("layout", ["one", "pairs"])
@pytest.mark.parametrize(
    "options", [{}, {"bits": 4}, {"density": 0.1}, {"density": 0.1, "hierarchical": True}], ids=str
)
def test_only_sizes_and_flags_reach_the_host(route, layout, options, world, counting):
    with on_nodes(world, layout) as comm:
        counts, longer = (counted_step(counting, comm, n, **options) for n in (1 << 13, 1 << 14))
    if not counts:
        return
    assert counts.nccl_bytes > 1000
    assert (longer.to_host, longer.to_device) == (counts.to_host, counts.to_device)
    assert counts.to_host <= 256
    # One launch decodes all messages, and gets 72 bytes that describe each.
    assert counts.to_device <= max(256, 40 + 72 * world.size * ("density" in options))


@only("pinned")
def test_a_shard_for_all_ranks_is_staged_once(route, comm, counting):
    counts = counted_step(counting, comm, n := 1 << 13, bits=4)
    if counts:
        assert 0.5 * n < counts.to_host < 0.55 * n
        assert counts.pageable < 256


@only("nccl")
@pytest.mark.parametrize("is_connected", [False, True])
def test_a_missing_rank_is_a_timeout(route, is_connected, world):
    comm, array = on_nodes(world, "one"), cupy.ones(50, "f4")
    comm.allreduce(array) if is_connected else connect(comm.transport, array)
    comm.timeout = 0.3
    if world.rank == 0:
        with pytest.raises(CollectiveTimeout, match="rank 1"):
            connect(comm.transport, array).post(Tag.GOSSIP, [(1, array)], []).wait("swap")
        cupy.cuda.Device().synchronize()  # no kernel is left waiting
    world.Barrier()
    comm.abandon()


@only("nccl")
def test_unequal_sizes_raise_on_all_ranks(route, world):
    comm = on_nodes(world, "one")
    with pytest.raises((RuntimeError, RankFailed), match="buffers of one size"):
        comm.allreduce(cupy.ones(48 if world.rank else 24, "f4"))
    comm.abandon()


@only("nccl")
@pytest.mark.parametrize("fault", ["be 0 or 1", "the same on all", "needs NCCL", "share"])
def test_nccl_that_cannot_be_used(route, fault, comm, monkeypatch, hide_nccl):
    array = device.DeviceArray(5, "f4", 0 if fault == "share" else None)
    spoil = {
        "be 0 or 1": lambda: monkeypatch.setenv("PAROPT_NCCL", "yes"),
        "the same on all": lambda: monkeypatch.delenv("PAROPT_NCCL"),
        "needs NCCL": hide_nccl,
    }
    if fault == "share":
        monkeypatch.setenv("NCCL_HOSTID", "the same")
    if comm.rank == 1 and fault in spoil:
        spoil[fault]()
    with pytest.raises(ConfigError, match=f"PAROPT_NCCL.*{fault}"):
        comm.allreduce(array)


@only("pinned")
@pytest.mark.parametrize(("setting", "gpu", "times"), [("", None, 1), ("0", None, 0), ("", 0, 0)])
@pytest.mark.usefixtures("a_gpu_for_each_rank")
def test_staging_is_mentioned_once(route, setting, gpu, times, world, monkeypatch, caplog):
    monkeypatch.setenv("PAROPT_NCCL", setting)
    route_choice._log_once.cache_clear()
    device.clear(array := device.DeviceArray(5, "f4", gpu))
    for _ in range(2):
        with on_nodes(world, "one") as comm:
            comm.allreduce(array)
    assert world.allreduce(caplog.text.count("PAROPT_NCCL=1")) == times


@only("pinned")
@pytest.mark.parametrize(("setting", "times"), [("1", 1), ("allreduce", 1), ("0", 0)])
def test_an_emulated_link_says_that_it_replaces_nccl(
    route, setting, times, world, monkeypatch, caplog
):
    monkeypatch.setenv("PAROPT_NCCL", setting)
    monkeypatch.setenv("PAROPT_LINK", "10Gbit")
    route_choice._log_emulated_link.cache_clear()
    for _ in range(2):
        with Communicator(world) as comm:
            assert comm.allreduce(array := cupy.ones(5, "f4")).tolist() == [comm.size] * 5
            assert connect(comm.transport, array).is_staged
    assert caplog.text.count("unset PAROPT_LINK to use NCCL") == times * (world.rank == 0)


def selftest_fault(comm, word):
    (check,) = (one for one in selftest._on_gpu_arrays(comm) if word in one[0])
    return selftest._run(comm, *check).fault


def test_selftest_tries_cupy(comm, monkeypatch):
    def without_library(_):
        raise OSError("no libnvrtc\nand a long list of folders")

    assert not selftest_fault(comm, "CuPy")
    if comm.rank == 1:
        monkeypatch.setattr(cupy, "asarray", without_library)
    fault = selftest_fault(comm, "CuPy")
    assert "rank 1: CuPy cannot compute (OSError: no libnvrtc)" in fault
    assert "[ctk]" in fault


@only("nccl")
def test_selftest_tries_nccl(route, comm, monkeypatch):
    assert not selftest_fault(comm, "NCCL")
    launch = nccl.Nccl._enqueue
    monkeypatch.setattr(nccl.Nccl, "_enqueue", lambda self, *_: launch(self, [], []))
    assert "a message differs" in selftest_fault(comm, "NCCL")
