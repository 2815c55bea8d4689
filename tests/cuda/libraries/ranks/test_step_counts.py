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
    "Top-k with plain values": ({"density": 0.01}, 9, "topk"),
    "gossip": (PLAIN, 17, "changes"),
}
# The most launches and waits of any rank: on two nodes of one GPU, and on two nodes of two.
COUNTS = {
    "dense": [(3, 1), (3, 1)],
    "4 bits": [(4, 1), (6, 1)],
    "delta encoding": [(8, 1), (10, 1)],
    "Top-k": [(23, 2), (24, 2)],
    "Top-k at first": [(8, 1), (10, 1)],
    "Top-k with plain values": [(21, 2), (21, 2)],
    "gossip": [(4, 1), (5, 1)],
}
# The same for both calls of a step together.
TRACKED = [(9, 1), (11, 2)]


@pytest.mark.ranks(2, 4, only=True)
@pytest.mark.parametrize("name", STEPS)
def test_launches_waits_and_copies_of_a_list(name, world, counting, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    options, steps, form = STEPS[name]
    rng, cuda, copies = np.random.default_rng(world.rank), device.required(), []

    def noise(xp):
        return [xp.asarray(rng.standard_normal(n, np.float32)) for n in SIZES]

    def watch(kernel, move):
        def noted(*arguments):
            copies.append(kernel)
            move(*arguments)

        monkeypatch.setattr(cuda, kernel, noted)

    with placed(world, 2 * world.rank // world.size) as comm:
        average, on_host = Averager(comm, **options), Averager(comm, **options)
        for _ in range(steps):
            on_host(arrays := noise(np), out=arrays)
        average.load_state_dict(on_host.state_dict())
        arrays = noise(cupy)
        for _ in range(3):
            average(arrays, out=arrays)
            for array, values in zip(arrays, noise(cupy), strict=True):
                array[:] = values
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
    assert counts.allocations == counts.pinned_allocations == counts.pageable == 0


@pytest.mark.ranks(2, 4, only=True)
@pytest.mark.parametrize("overlap", [False, True])
def test_launches_and_waits_of_tracked_gossip(overlap, world, runtime, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    rng, found = np.random.default_rng(world.rank), []
    params, gradients = ([cupy.zeros(n, "f4") for n in SIZES] for _ in range(2))
    with placed(world, 2 * world.rank // world.size) as comm:
        gossip = Averager(comm, method="gossip", overlap=overlap)
        for _ in range(43 if overlap else 25):
            for gradient in gradients:
                gradient.set(rng.standard_normal(gradient.size, np.float32))
            with runtime.counted() as first:
                gossip.gradients(gradients, at=params, out=gradients)
            for param, gradient in zip(params, gradients, strict=True):
                param -= 0.01 * gradient
            with runtime.counted() as second:
                gossip(params, out=params)
            found.append((first.launches + second.launches, first.waits + second.waits))
        assert sending_of(gossip._engine).encoding == "changes"
    assert first.allocations == second.allocations == 0
    assert found[-1] == TRACKED[world.size // 4]
    assert {waits for _, waits in found[-3 if overlap else -9 :]} == {found[-1][1]}


@pytest.mark.ranks(2, 4, only=True)
@pytest.mark.parametrize(("place", "waits"), [(float, 1), (cupy.asarray, 2)])
def test_a_loss_on_the_gpu_adds_a_wait_for_its_copy(place, waits, world, runtime, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    arrays = [cupy.ones(5000, "f4"), place(world.rank + 0.0)]
    with placed(world, 2 * world.rank // world.size) as comm:
        average = Averager(comm, method="quantized", bits=4)
        for _ in range(3):
            with runtime.counted() as counts:
                _, loss = average(arrays)
    assert float(loss) == (world.size - 1) / 2
    assert counts.waits == waits


@pytest.mark.ranks(2, only=True)
def test_a_look_for_overflow_adds_no_wait(world, runtime, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", "allreduce")
    arrays, waits = [cupy.ones(n, "f4") for n in SIZES], []
    with placed(world, world.rank) as comm:
        gossip = Averager(comm, **PLAIN)
        for _ in range(23):
            with runtime.counted() as counts:
                gossip(arrays, out=arrays)
            waits.append(counts.waits)
    assert waits[18:] == [1] * 5
