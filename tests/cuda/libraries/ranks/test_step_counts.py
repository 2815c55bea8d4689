"""What a step of each method asks of a GPU, with a list of arrays and the recommended route."""

import cupy
import numpy as np
import pytest
from placed_ranks import placed
from whole_step import PLAIN

from paropt_hpc import Averager
from paropt_hpc.averaging.report.encodings import sending_of
from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi(min_size=2)

SIZES = [1500, 100, 2304, 200, 1000]  # gaps follow them, also within each share of a node
# The options, and the steps of noise after which the method has this form.
STEPS = {
    "dense": ({}, 1, "dense"),
    "4 bits": ({"method": "quantized"}, 72, "quantized"),
    "delta encoding": ({"method": "quantized"}, 8, "changes"),
    "Top-k": ({"method": "topk"}, 72, "topk"),
    "Top-k at first": ({"method": "topk"}, 8, "changes"),
    "gossip": (PLAIN, 17, "changes"),
}
# The most launches and waits of any rank: on two nodes of one GPU, and on two nodes of two.
COUNTS = {
    "dense": [(3, 2), (3, 2)],
    "4 bits": [(5, 2), (7, 2)],
    "delta encoding": [(9, 3), (11, 6)],
    "Top-k": [(22, 4), (23, 4)],
    "Top-k at first": [(9, 3), (11, 6)],
    "gossip": [(4, 3), (5, 2)],
}


@pytest.mark.ranks(2, 4, only=True)
@pytest.mark.parametrize("name", STEPS)
def test_launches_waits_and_copies_of_a_list(name, world, counting, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    options, steps, form = STEPS[name]
    rng, cuda, copies = np.random.default_rng(world.rank), device.required(), []

    def noise(xp):
        return [xp.asarray(rng.standard_normal(n, np.float32)) for n in SIZES]

    def watch(kernel, move):
        def noted(pieces, *others):
            if sum(size for *_, size in pieces) > sum(SIZES) / 4:
                copies.append(kernel)
            move(pieces, *others)

        monkeypatch.setattr(cuda, kernel, noted)

    with placed(world, 2 * world.rank // world.size) as comm:
        average, on_host = Averager(comm, **options), Averager(comm, **options)
        for _ in range(steps):
            on_host(arrays := noise(np), out=arrays)
        average.load_state_dict(on_host.state_dict())
        for _ in range(2):
            average(arrays := noise(cupy), out=arrays)
        arrays = noise(cupy)
        watch("pack", cuda.pack)
        watch("unpack", cuda.unpack)
        with counting() as counts:
            average(arrays, out=arrays)
        assert sending_of(average._engine).encoding == form
    assert copies == ["pack", "unpack"]
    assert all(np.isfinite(one.get()).all() for one in arrays)
    if not counts:
        return
    found = world.allreduce(counts.launches, max), world.allreduce(counts.waits, max)
    assert found == COUNTS[name][world.size // 4]


@pytest.mark.ranks(2, only=True)
def test_a_look_for_overflow_adds_one_wait(world, runtime, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    arrays, waits = [cupy.ones(n, "f4") for n in SIZES], []
    with placed(world, world.rank) as comm:
        gossip = Averager(comm, **PLAIN)
        for _ in range(23):
            with runtime.counted() as counts:
                gossip(arrays, out=arrays)
            waits.append(counts.waits)
    assert waits[18:] == [3, 3, 4, 3, 3]
