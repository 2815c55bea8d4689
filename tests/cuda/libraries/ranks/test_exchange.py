"""Gossip and parameter servers with arrays on a GPU."""

import cupy
import numpy as np
import pytest

from paropt_hpc.comm import PushTopology, topology
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.compress import TopK
from paropt_hpc.exchange import Sparse
from paropt_hpc.kernels import device
from paropt_hpc.train import SGD, AsyncGossip, ChocoGossip, ParameterServer

pytestmark = pytest.mark.mpi

N = 4096  # large enough to be compressed


def values(rank, n, dtype=np.float64):
    return np.random.default_rng([n, rank]).standard_normal(n).astype(dtype)


def graphs(size):
    names = ("ring", "star", "complete", "one-peer-exponential")
    plain = [topology.make(name, size) for name in names]
    return [*plain, PushTopology(plain[0])]


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_neighbor_exchange_gives_the_bits_of_the_host(dtype, comm, monkeypatch, report_faults):
    monkeypatch.setattr("paropt_hpc.comm.gpu.collectives.STAGE_BYTES", 200)
    faults = []
    for graph in graphs(comm.size):
        for n in (0, 1, 24, 25, 333):
            for step in range(graph.period):
                here = values(comm.rank, n, dtype)
                there, other = cupy.asarray(here), cupy.empty(n, dtype)
                comm.neighbor_exchange(there, graph, step, out=other)
                if there.get().tobytes() != here.tobytes():
                    faults.append(f"{graph.name}, {n}: the input was overwritten")
                comm.neighbor_exchange(there, graph, step)
                comm.neighbor_exchange(here, graph, step)
                if not there.get().tobytes() == other.get().tobytes() == here.tobytes():
                    faults.append(f"{graph.name}, {n}, step {step}")
    report_faults(faults)


@pytest.mark.mpi(min_size=2)
def test_a_vector_goes_to_the_host_once_for_all_neighbors(comm, runtime):
    vector = cupy.asarray(values(comm.rank, 333))
    connect(comm.transport, vector)
    with runtime.counted() as counts:
        comm.neighbor_exchange(vector, topology.make("complete", comm.size))
    assert counts.to_host == vector.nbytes
    assert counts.pageable == 0


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("density", [0.01, 0.4, 1])
def test_top_k_with_plain_values_gives_the_bits_of_the_host(density, dtype, comm):
    here, there = (Sparse(comm, TopK(density, warmup_steps=1)) for _ in range(2))
    here.start(N, np.dtype(dtype))
    there.start(N, np.dtype(dtype), cupy)
    gradients = np.stack([values(comm.rank + 9 * step, N, dtype) for step in range(5)])
    gradients[0] = 0
    gradients[1, 20:] = 0  # fewer entries than it may send
    gradients[4, ::3] = np.inf
    for gradient in gradients:
        there.finish(moved := cupy.asarray(gradient))
        here.finish(gradient)
        assert moved.get().tobytes() == gradient.tobytes()
        assert there.residual.get().tobytes() == here.residual.tobytes()
        assert there.compressor.nonfinite == here.compressor.nonfinite


def test_only_some_ranks_may_have_a_short_vector_on_a_gpu(comm):
    here, ring = values(comm.rank, 333), topology.ring(comm.size)
    mixed = comm.neighbor_exchange(here.copy() if comm.rank else cupy.asarray(here), ring)
    np.testing.assert_array_equal(cupy.asnumpy(mixed), comm.neighbor_exchange(here, ring))


def test_messages_arrive_on_the_gpu(comm):
    graph = topology.make("complete", comm.size)
    for n in (5, 3):  # the second ones fit into the memory of the first
        own = np.full(n + comm.rank, comm.rank, np.uint8)
        messages = comm.neighbor_exchange_bytes(cupy.asarray(own), graph)
        others = [rank for rank in range(comm.size) if rank != comm.rank]
        assert [message.rank for message in messages] == others
        for message in messages:
            assert device.is_device(message.payload)
            found = cupy.asarray(message.payload).get()
            np.testing.assert_array_equal(found, np.full(n + message.rank, message.rank))


def test_arguments(comm):
    graph = topology.make("ring", comm.size)
    with pytest.raises(TypeError, match="buffer must be float32 or float64, got int64"):
        comm.neighbor_exchange(cupy.zeros(3, np.int64), graph)
    with pytest.raises(TypeError, match="out must be on the GPU like buffer, got ndarray"):
        comm.neighbor_exchange(cupy.zeros(3, np.float32), graph, out=np.zeros(3, np.float32))
    with pytest.raises(ValueError, match="buffer must be contiguous"):
        comm.neighbor_exchange(cupy.zeros(6, np.float32)[::2], graph)
    with pytest.raises(TypeError, match="payload must be uint8, got float32"):
        comm.neighbor_exchange_bytes(cupy.zeros(3, np.float32), graph)


@pytest.mark.mpi(min_size=2)
def test_compressed_gossip_copies_only_messages(comm, runtime):
    graph, n = topology.make("ring", comm.size), 10_000
    strategy = ChocoGossip(comm, SGD(0.1), graph, TopK(0.01))
    params = cupy.asarray(values(0, n))
    strategy.start(params)
    gradient = cupy.asarray(values(comm.rank, n))
    with runtime.counted() as counts:
        strategy.step(params, gradient)
    assert 0 < counts.to_host < 0.02 * params.nbytes
    assert 0 < counts.to_device < 0.02 * params.nbytes * len(graph.neighbors(comm.rank).sources)


def started(strategy):
    params = cupy.asarray(values(0, N))
    strategy.start(params)
    return params


def stepped(strategy, params, steps=12):
    for step in range(steps if strategy.works else 0):
        gradient = params - cupy.asarray(np.arange(float(N)) + values(step, N))
        strategy.step(params, gradient)


@pytest.mark.parametrize("compressor", [None, TopK(1.0)])
def test_one_worker_and_any_number_of_servers_is_plain_sgd_to_the_bit(compressor, comm):
    servers = max(1, comm.size - 1)
    strategy = ParameterServer(comm, SGD(0.1, 0.9), 1, compressor, servers=servers)
    params = started(strategy)
    stepped(strategy, params)
    strategy.finish(params)
    sgd, expected = SGD(0.1, 0.9), values(0, N)
    for step in range(12):
        sgd.update(expected, expected - (np.arange(float(N)) + values(step, N)))
    assert params.get().tobytes() == expected.tobytes()


def test_a_server_reads_its_parameters_at_the_first_step(comm):
    """As when a checkpoint is restored between `start` and the first step."""
    strategy = ParameterServer(comm, SGD(0.1), comm.size, servers=1)
    params = started(strategy)
    params[:] = 1.0
    if strategy.works:
        strategy.step(params, cupy.zeros(N))
    strategy.finish(params)
    np.testing.assert_array_equal(params.get(), np.ones(N))


def test_servers_on_the_host_load_a_state_on_the_gpu(comm):
    strategy = ParameterServer(comm, SGD(0.1, 0.9), comm.size, TopK(0.5), group=2)
    params = started(strategy)
    stepped(strategy, params)
    strategy.finish(params)
    other = ParameterServer(comm, SGD(0.1, 0.9), comm.size, TopK(0.5), group=2)
    started(other)

    def on_gpu(state):
        found = {k: on_gpu(v) if isinstance(v, dict) else v for k, v in state.items()}
        return {k: cupy.asarray(v) if isinstance(v, np.ndarray) else v for k, v in found.items()}

    state = strategy.state_dict()
    other.load_state_dict(on_gpu(state))
    again = other.state_dict()
    assert again["sequencer"]["version"] == state["sequencer"]["version"] > 0
    if "optimizer" in state:
        velocity = again["optimizer"]["velocity"]
        np.testing.assert_array_equal(velocity, state["optimizer"]["velocity"])
    if "compressor" in state and comm.size > 1:  # one rank compresses nothing
        residual = again["compressor"]["residual"]
        np.testing.assert_array_equal(residual, state["compressor"]["residual"])
        assert all(isinstance(own.residual, cupy.ndarray) for own in other.compressors)
    other.finish(params)


def test_async_gossip_keeps_the_mean(comm):
    strategy = AsyncGossip(comm, SGD(0.1), topology.make("complete", comm.size))
    started(strategy)
    params, nothing = cupy.asarray(values(comm.rank, N)), cupy.zeros(N)
    mean, before = strategy.consensus(params), strategy.metrics(params)["consensus_distance"]
    for _ in range(40):
        strategy.step(params, nothing)
    strategy.end_epoch(params)
    metrics = strategy.metrics(params)
    np.testing.assert_allclose(strategy.consensus(params).get(), mean.get(), atol=1e-12)
    assert metrics["consensus_distance"] <= before
    if comm.size > 1:
        assert metrics["exchanges"] >= comm.size
        assert metrics["consensus_distance"] < before
    strategy.finish(params)
    bits = comm.allgather_bytes(params.get().view(np.uint8))
    assert all(other.tobytes() == bits[0].tobytes() for other in bits)
