"""The native step of gossip gives the bits and the traffic of the step in Python."""

from types import SimpleNamespace

import numpy as np
import pytest

from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.comm import Communicator, Topology, topology
from paropt_hpc.comm.topology import Neighbors
from paropt_hpc.errors import CollectiveTimeout
from paropt_hpc.gossip import dense, quantized
from paropt_hpc.gossip.dense import ListMixer, MomentumMixer
from paropt_hpc.gossip.mixer import Rule
from paropt_hpc.gossip.quantized import QuantizedMixer
from paropt_hpc.kernels import backend

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(4,)), pytest.mark.sanitized]

N, LONG = 2777, 400_003
EXACT, PLAIN, QUANTIZED = (0, False, 0.9), (0, False, 0), (4, False, 0.9)  # bits, overlap, momentum
WAYS = [EXACT, PLAIN, QUANTIZED, (2, False, 0), (3, True, 0.8), (8, True, 0), (0, True, 0.8)]


@pytest.fixture(scope="module", params=[None, 1, 2])
def nodes(request):
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=request.param, check=False) as comm:
        yield comm


@pytest.fixture
def short_segments(monkeypatch):
    monkeypatch.setattr(dense, "MAX_WORKSPACE_BYTES", 4096)
    monkeypatch.setattr(quantized, "_MIN_HALF_BYTES", 0)


def mixer(comm, graph, way, x):
    bits, overlap, momentum = way
    rule = Rule(0.7, 0.9, momentum)
    if bits or overlap:
        return QuantizedMixer(comm, graph, rule, x, bits, overlap)
    return MomentumMixer(comm, graph, rule, x) if momentum else ListMixer(comm, graph, x)


def mixed(comm, graph, way, n=N, dtype="f", cuts=None):
    made = mixer(comm, graph, way, x := np.zeros(n, dtype))
    assert bool(made._native) == (backend.name() == "native")
    comm.traffic.reset()
    for step, update in enumerate(np.random.default_rng(comm.rank).random((3, n), dtype)):
        x += update - 0.5
        x[[0, 300 + comm.rank, -1]] = -np.inf, np.nan, -0.0
        x[512:768] *= 1e-40
        arrays = [part.copy() for part in np.split(x, cuts or [])]
        _, params, unpack = Packing(arrays, [""] * len(arrays)).pack(arrays, arrays)
        made.mix(params, step)
        unpack()
        x = np.concatenate(arrays)
    state = np.concatenate([x, *made.state_dict().values()])
    made.load_state_dict({})  # this completes the open messages
    counter = comm.traffic.operations["neighbor_exchange"]
    counts = counter.calls, counter.bytes_sent, counter.bytes_received
    return np.where(np.isnan(state), 7, state).tobytes(), counts, getattr(made, "_nan_steps", None)


def in_python(*arguments, **options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PAROPT_BACKEND", "reference")
        backend.implementation.cache_clear()
        result = mixed(*arguments, **options)
    backend.implementation.cache_clear()
    return result


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("name", "dtype"), [("star", "f"), ("exponential", "d")])
@pytest.mark.defaults(way=QUANTIZED)
def test_vectors_and_lists_equal_the_reference(nodes, short_segments, way, name, dtype):
    given, cuts = (nodes, topology.make(name, nodes.size), way, N, dtype), [0, 1, 9, 9, 1024, N - 3]
    odd = nodes.rank % 2
    assert mixed(*given, None if odd else cuts) == in_python(*given, cuts if odd else None)


@pytest.mark.parametrize(
    "way", [EXACT, QUANTIZED, pytest.param((4, True, 0.8), marks=pytest.mark.medium)]
)
def test_long_vectors_with_threads_on_one_rank(nodes, way):
    given, native = (nodes, topology.ring(nodes.size), way, LONG), backend.native_module()
    threads = native.openmp_threads()
    native.set_openmp_threads(2 if nodes.rank == 0 else 1)
    try:
        found = mixed(*given, cuts=[77, 200_001])
    finally:
        native.set_openmp_threads(threads)
    assert found == in_python(*given)


@pytest.mark.parametrize("way", WAYS)
def test_only_neighbors_take_part(nodes, way):
    def neighbors(rank, step):
        other, weight = (nodes.size - 1 - rank,), 0.25 if rank else 0.5
        return Neighbors(other, other, 1 - weight, (weight,))

    graph = SimpleNamespace(period=1, neighbors=neighbors, max_degree=lambda step: 1)
    if nodes.rank in (0, nodes.size - 1):
        assert mixed(nodes, graph, way) == in_python(nodes, graph, way)
    nodes.barrier()


def test_changing_graphs_with_idle_ranks(nodes, short_segments):
    edges = [[(rank - 1, rank), (rank, rank - 1)] for rank in range(1, nodes.size)]
    graph = Topology("pairs", nodes.size, [*edges, []])
    x = np.random.default_rng(nodes.rank).random(N)
    plain, expected = ListMixer(nodes, graph, x), x.copy()
    for step in range(2 * graph.period):
        plain.mix(x, step)
        nodes.neighbor_exchange(expected, graph, step)
    assert np.array_equal(x, expected)
    assert mixed(nodes, graph, (0, True, 0)) == in_python(nodes, graph, (0, True, 0))


@pytest.mark.parametrize("way", [EXACT, QUANTIZED, (4, True, 0.8)])
def test_a_listener_on_one_rank_changes_nothing(nodes, way):
    graph, heard = topology.ring(nodes.size), []
    expected = mixed(nodes, graph, way)
    nodes.listen(None if nodes.rank else lambda name, *_: heard.append(name))
    found = mixed(nodes, graph, way)
    nodes.listen(None)
    assert found == expected
    assert nodes.rank or heard.count("neighbor_exchange") >= 3


@pytest.mark.parametrize("way", [EXACT, QUANTIZED])
def test_only_other_nodes_get_messages(nodes, way):
    counts = nodes.transport.module.counts
    before = counts()[2]
    mixed(nodes, topology.complete(nodes.size), way)
    assert counts()[2] - before == 3 * (nodes.size - len(nodes.node_ranks))


def test_strided_parameters_are_mixed_and_wrong_ones_refused(nodes):
    x, strided = np.full(N, float(nodes.rank)), np.full(2 * N, float(nodes.rank))[::2]
    plain = ListMixer(nodes, topology.ring(nodes.size), x)
    for wrong in x[1:], x.astype("f"), x.view("i8"):
        with pytest.raises(ValueError, match=f"must have {N} entries of float64"):
            plain.mix(wrong, 0)
    plain.mix(x, 0)
    plain.mix(strided, 0)
    assert np.array_equal(x, strided)


@pytest.mark.medium
@pytest.mark.parametrize("node_size", [None, 1])
@pytest.mark.parametrize("way", [EXACT, (4, True, 0.8)])
def test_a_timeout_names_the_neighbor(world, node_size, way):
    comm = Communicator(world, node_size=node_size, check=False)
    if comm.rank == 1:
        comm.transport.set_timeout(0.05)
        with pytest.raises(CollectiveTimeout, match=r"rank 0 did not .* rank 1 within 0.05 s"):
            mixed(comm, topology.star(comm.size), way)
        assert comm.transport.failed
    world.Barrier()
    comm.abandon()
