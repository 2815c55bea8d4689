"""Gossip on a GPU gives the bits of the host, and only its messages leave the GPU."""

import gc
import pickle

import cupy
import numpy as np
import pytest
from numba import cuda
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.comm import topology
from paropt_hpc.errors import DivergenceError
from paropt_hpc.gossip import dense
from paropt_hpc.kernels import device, reduce
from paropt_hpc.kernels.arrays import to_host
from paropt_hpc.train import SGD, Gossip

pytestmark = pytest.mark.mpi(min_size=2)

N = 4501
ALL = {"bits": 4, "overlap": True, "mixing_momentum": 0.8}
EXACT = [{"exact": True}, {"exact": True, "bits": 4}]
OPTIONS = [{}, {"mixing_momentum": 0.9}, {"overlap": True}, {"bits": 2}, *EXACT, ALL]


@pytest.fixture(params=["pinned", "aware_mpi", "nccl"])
def route(request, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", str(int(request.param == "nccl")))
    monkeypatch.setenv("PAROPT_GPU_MPI", "0")
    if request.param == "aware_mpi":
        request.getfixturevalue("aware_mpi")
    return request.param


def started(comm, put, options, graph="ring", dtype="f4"):
    count = comm.shape.nodes if options.get("hierarchical") else comm.size
    gossip = Gossip(comm, None, topology.make(graph, count), **options)
    gossip.start(x := put(np.linspace(-1, 1, N, dtype=dtype)))
    return gossip, x


def walk(gossip, x, put, steps):
    """Take steps with a random update before each, and return the parameters."""
    for step in steps:
        reduce.add(x, put(np.random.default_rng([gossip.comm.rank, step]).random(N, x.dtype)))
        gossip.step(x, x)
    return to_host(x).copy()


def assert_as_on_the_host(comm, to_device, options, **more):
    def run(put):
        gossip, x = started(comm, put, options, **more)
        before = comm.traffic.bytes_sent
        mixed = walk(gossip, x, put, range(3)).tobytes(), comm.traffic.bytes_sent - before
        gossip.finish(x)
        return mixed, to_host(x)

    (mixed, mean), (expected, expected_mean) = run(to_device), run(np.array)
    assert mixed == expected
    np.testing.assert_allclose(mean, expected_mean, atol=1e-5)


@pytest.mark.usefixtures("route")
@pytest.mark.parametrize("options", OPTIONS, ids=str)
@pytest.mark.parametrize("hierarchical", [False, True])
def test_it_gives_the_bits_of_the_host(world, options, hierarchical):
    with (
        placed(world, min(world.rank // 2, 1) if world.size > 2 else world.rank) as comm,
        cupy.cuda.Stream(non_blocking=True),
    ):
        assert_as_on_the_host(comm, cupy.asarray, options | {"hierarchical": hierarchical})


@pytest.mark.usefixtures("without_cupy")
@pytest.mark.parametrize("options", OPTIONS[1:], ids=str)
def test_numba_alone_on_unequal_nodes(world, options):
    with placed(world, min(world.rank, 1)) as comm:
        assert_as_on_the_host(comm, cuda.to_device, options | {"hierarchical": True}, dtype="f8")


@pytest.mark.usefixtures("route")
@pytest.mark.parametrize("graph", ["star", "one-peer-exponential"])
def test_degrees_may_differ_and_neighbors_change(comm, graph):
    assert_as_on_the_host(comm, cupy.asarray, {"overlap": True}, graph=graph)


@pytest.mark.parametrize("options", [*OPTIONS[1:-1], ALL], ids=str)
def test_a_state_moves_between_cpu_and_gpu(comm, monkeypatch, options):
    monkeypatch.setattr(dense, "MAX_WORKSPACE_BYTES", 16_000)
    gossip, x = started(comm, np.array, options)
    saved = pickle.dumps((gossip.state_dict(), x))
    expected = walk(gossip, x, np.array, range(6))
    for first, put in (0, cupy.asarray), (2, np.array), (4, cuda.to_device):
        gossip.finish(x)
        (gossip, _), (state, values) = started(comm, put, options), pickle.loads(saved)
        gossip.load_state_dict(state)
        values = walk(gossip, x := put(values), put, range(first, first + 2))
        saved = pickle.dumps((gossip.state_dict(), values))
    gossip.finish(x)
    assert values.tobytes() == expected.tobytes()


@pytest.mark.parametrize("options", [{}, {"mixing_momentum": 0}, {"bits": 4}, ALL], ids=str)
@pytest.mark.parametrize("per_node", [1, 2])
def test_only_messages_reach_the_host(world, counting, route, options, per_node):
    arrays = [cupy.asarray(np.random.default_rng(world.rank).random(4096, "f4")) for _ in "ab"]
    with placed(world, world.rank // per_node) as comm:
        average = Averager(comm, topology="ring", hierarchical=True, **options)
        on_host = Averager(comm, topology="ring", hierarchical=True, **options)
        expected = on_host(on_host([one.get() for one in arrays]))
        average(arrays, out=arrays)
        with counting() as counts:
            average(arrays, out=arrays)
    np.testing.assert_allclose([one.get() for one in arrays], expected, atol=1e-5)
    if not counts:
        return
    assert counts.allocations == 0
    if route != "pinned":
        assert counts.to_host <= 3 * 16  # the counts of NaNs, of a rank and its neighbors
    elif per_node == 1:
        assert counts.to_host / 8192 <= (0.55 if "bits" in options else 4)


@pytest.mark.usefixtures("route")
@pytest.mark.parametrize(("spread", "overlap"), [(0, False), (0, True), (5, False)])
def test_tracking_has_the_bits_of_the_host_and_falls_back_alike(world, spread, overlap):
    rng = np.random.default_rng(world.rank)
    own = spread * (2 * world.rank + 1 - world.size)  # the mean is 0, where the nodes pull apart
    optima = own + rng.standard_normal((36 if overlap else 10, 2, N), "f4")
    optima[6, 0, 0] = np.inf if world.rank == 1 else 0

    def run(put):
        gossip, x = Averager(comm, method="gossip", overlap=overlap), np.zeros((2, N), "f4")
        for optimum in optima:
            tracked = gossip.gradients(list(map(put, x - optimum)), at=list(map(put, x)))
            x -= np.nan_to_num(np.array(list(map(to_host, tracked)))) / 4
            gossip(arrays := list(map(put, x)), out=arrays)
            x = np.array(list(map(to_host, arrays)))
        gossip.finish(arrays)
        return x.tobytes(), gossip._method.gossip.fallback.step

    with placed(world, min(world.rank, 1)) as comm:
        found = run(cupy.asarray)
        assert found == run(np.array)
    assert bool(found[1]) == bool(spread)


@pytest.mark.usefixtures("route")
def test_of_tracking_only_messages_reach_the_host(world, runtime, route):
    rng, params = np.random.default_rng(world.rank), cupy.zeros(8192, "f4")
    with placed(world, world.rank) as comm:
        gossip = Averager(comm, method="gossip")
        for _ in range(10):  # the last step has no part in a measurement
            gradient = cupy.asarray(rng.standard_normal(8192, "f4"))
            with runtime.counted() as counts:
                gossip.gradients(gradient, at=params, out=gradient)
                gossip(params, out=params)
    assert counts.allocations == 0
    assert counts.to_host <= (1.2 * 8192 if route == "pinned" else 64)


@pytest.mark.parametrize("vectors", [0.5, 3])
def test_without_the_memory_on_one_gpu_the_state_is_on_the_host(
    comm, runtime, monkeypatch, caplog, vectors
):
    arrays = list(np.random.default_rng(comm.rank).integers(99, size=(2, N)).astype("f4") * 12)
    moved = list(map(device.as_device, arrays))
    gc.collect()
    if comm.rank == 1:
        monkeypatch.setenv("EMULATED_GPU_MEMORY", str(runtime.allocated() + int(vectors * 8 * N)))
    for given in arrays, moved:
        average = Averager(comm, topology="ring", **ALL)
        for _ in range(3):
            average(given, out=given)
        average.finish(given, out=given)
    np.testing.assert_allclose(list(map(to_host, moved)), arrays, atol=1e-3)
    assert caplog.text.count("keeps its state on the host") == (comm.rank == 0)


@pytest.mark.usefixtures("route")
@pytest.mark.parametrize("options", [{"tracking": True}, ALL], ids=str)
def test_nodes_average_their_gradients_and_regroup(world, options):
    def run(comm, put):
        graph = topology.ring(comm.shape.nodes)
        gossip = Gossip(comm, SGD(0.5, momentum=0.5), graph, hierarchical=True, **options)
        gossip.start(x := put(np.zeros(N, "f4")))
        for step in range(3):
            gradient = put(np.random.default_rng([comm.rank, step]).random(N, "f4"))
            gossip.step(x, gradient, (comm.rank, sum(range(comm.size))))
            if step == 0:
                gossip.load_state_dict(gossip.state_dict() | {"layout": 0})
        gossip.finish(x)
        return to_host(x)

    with placed(world, world.rank // 2) as comm:
        np.testing.assert_allclose(run(comm, cupy.asarray), run(comm, np.array), atol=1e-5)


def test_a_nan_is_reported_and_does_not_spread(comm, caplog):
    gossip, x = started(comm, cupy.asarray, ALL)
    if comm.rank == 1:
        x[:3].set(np.full(3, np.nan, "f4"))
    assert np.isnan(walk(gossip, x, cupy.asarray, range(2))).sum() == 3 * (comm.rank == 1)
    assert ("rank 1 has NaN or infinity in 3 parameters" in caplog.text) == (comm.rank in (0, 2))
    with pytest.raises(DivergenceError):
        gossip.finish(x)


def test_exact_gossip_reports_a_nan_of_its_own(comm, caplog):
    gossip, x = started(comm, cupy.asarray, {"exact": True})
    if comm.rank == 1:
        x[:3].set(np.full(3, np.nan, "f4"))
    walk(gossip, x, cupy.asarray, range(1))
    assert ("rank 1 has NaN in 3 parameters" in caplog.text) == (comm.rank == 1)
    gossip.finish(x)
    assert ("NaN to all ranks" in caplog.text) == (comm.rank == 0)


@pytest.mark.parametrize("options", [OPTIONS[1], ALL], ids=str)
def test_a_longer_vector_is_refused(comm, options):
    gossip, _ = started(comm, cupy.asarray, options)
    with pytest.raises(ValueError, match=f"params must have {N} entries of float32"):
        gossip.step(x := cupy.zeros(N + 1, "f4"), x)
