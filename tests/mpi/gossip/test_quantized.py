"""Overlapped gossip gives the same result whether a message travels whole or in halves."""

import math

import numpy as np
import pytest

from paropt_hpc.comm import topology
from paropt_hpc.gossip import quantized
from paropt_hpc.train import SGD, Gossip

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, gate=(1, 4))]

N = 1500


def trained(comm, graph, dtype, **options):
    gossip = Gossip(
        comm, SGD(0.1), topology.make(graph, comm.size), overlap=True, plain=True, **options
    )
    params, draws = np.zeros(N, dtype), np.random.default_rng(comm.rank)
    gossip.start(params)
    comm.traffic.reset()
    for step in range(6):
        gossip.step(params, draws.standard_normal(N, dtype))
        if step == 3:
            gossip.load_state_dict(gossip.state_dict())
    result = params.tobytes(), comm.traffic.bytes_sent
    mixer = gossip._Gossip__mixer
    assert comm.size == 1 or len(mixer._segments) == 1 + (not quantized._MIN_HALF_BYTES)
    gossip.finish(params)
    return result


@pytest.mark.parametrize("dtype", ["f", "d"])
@pytest.mark.parametrize(
    ("graph", "options"),
    [
        ("ring", {"bits": 4, "mixing_momentum": 0.8}),
        ("star", {"bits": 3}),
        ("ring", {"mixing_momentum": 0.8}),
        ("one-peer-exponential", {}),
    ],
)
def test_halves_change_neither_parameters_nor_traffic(comm, monkeypatch, graph, options, dtype):
    whole = trained(comm, graph, dtype, **options)
    monkeypatch.setattr(quantized, "_MIN_HALF_BYTES", 0)
    assert trained(comm, graph, dtype, **options) == whole


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("entries", [[0], [N - 1], [0, N - 1]])
@pytest.mark.parametrize("kernels", ["native", "reference"])
def test_infinities_of_both_halves_are_reported(monkeypatch, request, caplog, entries, kernels):
    monkeypatch.setenv("PAROPT_BACKEND", kernels)
    comm = request.getfixturevalue("comm")
    monkeypatch.setattr(quantized, "_MIN_HALF_BYTES", 0)
    gossip = Gossip(comm, SGD(0.1), topology.ring(comm.size), overlap=True, bits=4, plain=True)
    gossip.start(params := np.zeros(N))
    params[entries] = math.inf if comm.rank == 0 else 0
    for _ in range(2):
        gossip.step(params, np.zeros(N))
    gossip.finish(params)
    assert comm.rank != 1 or f"rank 0 has NaN or infinity in {len(entries)} " in caplog.text
