"""What a step at one bit queues on a GPU, for the chunks of GPT-2. The other nodes have CPUs."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import emulated_gpu
import numpy as np
import pytest
import torch
import torch.distributed as dist
from top_k_ranks import Peer
from torch import nn
from tracked_streams import Streams

from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.exchange.low_rank.schedule import SEARCH_EVERY, Schedule
from paropt_hpc.exchange.reduce_scatter import cut
from paropt_hpc.torch.compression import ddp, streams
from paropt_hpc.torch.compression.low_rank import LowRankTopK

W = 768
LAYER = [W, W, (W, 3 * W), 3 * W, (W, W), W, W, W, (W, 4 * W), 4 * W, (4 * W, W), W]


def planned(nodes):
    """Return the chunks and their layouts."""
    model = nn.ParameterList(map(torch.empty, [(50257, W), (1024, W), *LAYER * 12, W, W]))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        wrapped = nn.parallel.DistributedDataParallel(model, init_sync=False)
        chunks = ddp._plan_chunks(wrapped, list(model), 1, nodes)
    finally:
        dist.destroy_process_group()
    return chunks, LowRankTopK(None, None, dict(model.named_parameters()), 0).layouts(chunks, 1)


def lane_of(peer, patch):
    """Return a GPU's lane, whose collective is one operation."""

    def all_to_all(arrived, source, expected, sent, group):
        source.new_zeros(0)
        peer.swap(cut(source.numpy(), sent), cut(arrived.numpy(), expected))

    patch.setattr(dist, "all_to_all_single", all_to_all)
    patch.setattr(streams, "connected", lambda group, device: streams.GroupPeers(group))
    firsts = np.arange(peer.size)
    comm = SimpleNamespace(rank=0, size=peer.size, node_ranks=(0,), gather_scalars=lambda _: firsts)
    group = SimpleNamespace(rank=lambda: 0, size=lambda: peer.size)
    return streams.DeviceLane(group, streams.Nodes(comm), torch.device("cpu"))


def on_a_cpu(peer, layout, n, steps):
    mean, rng = LowRankChunk(peer, Operations(), layout), np.random.default_rng(peer.rank)
    for step in steps:
        mean.average([gradient := rng.standard_normal(n, np.float32)], step)
        mean.exchange_late()
    return gradient


def count(chunk, layout, steps, nodes, ops, driver, patch):
    """Return operations, bytes and waits of each step, if no two parameters share a bucket."""
    shared, counts = ([None] * nodes, threading.Barrier(nodes, timeout=300)), []
    own, *others = (Peer(rank, *shared) for rank in range(nodes))
    lane = lane_of(own, patch)
    mean = LowRankChunk(lane.peers, ops, layout, holds=True)
    with ThreadPoolExecutor(nodes) as threads:
        means = threads.map(lambda peer: on_a_cpu(peer, layout, chunk.entries, steps), others)
        for step in steps:
            pieces = [torch.randn(one.entries) for one in chunk.pieces]
            before = driver["launches"].value, driver["bytes"].value, Streams.waits
            with emulated_gpu.Work() as mode:
                lane.average(streams.Job(lane, pieces, mean, step, 0))
                mean.exchange_late()
            after = driver["launches"].value, driver["bytes"].value, Streams.waits
            counts.append(np.subtract(after, before) + np.array([mode.launches, mode.nbytes, 0]))
        assert np.array_equal(torch.cat(pieces).numpy(), next(means))
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 4])
def test_operations_and_memory_traffic(nodes, ops, driver, monkeypatch):
    monkeypatch.setattr(driver["checks_races"], "value", False)
    chunks, layouts = planned(nodes)
    schedule = Schedule(layouts.values(), 1, 0, overlaps=True)
    steps = [schedule.step(number) for number in (1, 2, SEARCH_EVERY)]
    # Chunks that differ by a few rows count as the first of them.
    kinds = [
        tuple(sorted(n for one in chunk.pieces if (n := one.entries >> 14))) for chunk in chunks
    ]
    total, most = np.zeros((3, 3)), 0
    for kind, copies in Counter(kinds).items():
        chunk = chunks[kinds.index(kind)]
        found = np.array(count(chunk, layouts[chunk.name], steps, nodes, ops, driver, monkeypatch))
        total, most = total + copies * found, max(most, *found[1:, 0])
    operations, nbytes, waits = total[1:].T
    nbytes /= sum(one.entries for one in chunks)
    print(f"\n{nodes} nodes, {len(chunks)} chunks: {operations=}, {most=}, {nbytes=}")
    assert 10 * len(chunks) < max(operations) <= 1000
    assert most <= 60
    assert 30 < min(nbytes) <= max(nbytes) <= 70
    assert total[0, 2] > sum(waits) == 0
