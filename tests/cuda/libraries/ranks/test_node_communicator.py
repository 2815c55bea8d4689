"""The GPUs of a node sum and gather on an NCCL communicator of their own."""

import gc
import math
import time
from collections import Counter
from types import SimpleNamespace

import cupy
import numpy as np
import pytest
from placed_ranks import placed
from whole_step import PLAIN

from paropt_hpc import Averager
from paropt_hpc.comm.gpu import nccl as _nccl
from paropt_hpc.comm.gpu import nccl_communicators, sums
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.kernels import device

nccl = device.required()
pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.ranks(3, 4)]

N = 4096 + 256
BY_NODES = [
    {"method": "quantized", "bits": 4},
    {"method": "quantized"},
    {"method": "topk", "warmup_steps": 0},
    PLAIN,
    {"density": 0.1, "hierarchical": True},
]


@pytest.fixture(autouse=True)
def seen(monkeypatch):
    """The sizes of NCCL's communicators, the bytes sent on each, and the size of a faulty one."""
    found = SimpleNamespace(made=[], sent=Counter(), faulty=0, may_collect=[], breaks=math.inf)

    class Watched(nccl.NcclCommunicator):
        def __init__(self, library, number, size, *others):
            super().__init__(library, number, size, *others)
            found.made.append(size)
            self.size = size

        def exchange(self, sends, *others):
            found.sent[self.size] += sum(data.size for _, data in sends)
            super().exchange(sends, *others)

        def check(self):
            if self.size == found.faulty:
                raise nccl.NcclError("invalid usage")
            if time.monotonic() > found.breaks:
                raise nccl.NcclError("remote process exited")
            super().check()

        def abort(self):
            found.may_collect.append(gc.isenabled())
            super().abort()

    monkeypatch.setenv("PAROPT_NCCL", "1")
    monkeypatch.setattr(nccl, "NcclCommunicator", Watched)
    return found


def pairs(world):
    """Three ranks give unequal nodes. The node's ranks are not neighbors."""
    return placed(world, world.rank % 2)


def step(average, xp=cupy, seed=0):
    rng = np.random.default_rng([average.comm.rank, seed])
    mean = average(xp.asarray(rng.standard_normal(N, np.float32)))
    return cupy.asnumpy(mean)


@pytest.mark.parametrize("options", BY_NODES, ids=str)
def test_only_messages_travel_on_the_communicator_of_all(options, world, seen):
    with pairs(world) as comm:
        on_gpu, on_host = Averager(comm, **options), Averager(comm, **options)
        for seed in range(3):
            seen.sent.clear()
            found, expected = step(on_gpu, cupy, seed), step(on_host, np, seed)
            np.testing.assert_allclose(found, expected, atol=1e-5 * (options is PLAIN))
        has_neighbor = len(comm.node_ranks) > 1
    assert seen.made == [world.size] + [2] * has_neighbor
    assert seen.sent[world.size] < 0.35 * 4 * N
    assert world.allreduce(seen.sent[2], max) >= 0.45 * 4 * N


@pytest.mark.parametrize("case", ["one node", "one GPU each", "dense", "no NCCL"])
def test_other_jobs_create_nothing(case, world, seen, monkeypatch):
    node = {"one node": 0, "one GPU each": world.rank}.get(case, world.rank % 2)
    monkeypatch.setenv("PAROPT_NCCL", "0" if case == "no NCCL" else "1")
    with placed(world, node) as comm:
        step(Averager(comm, **{} if case == "dense" else BY_NODES[0]))
    assert seen.made == [world.size] * (case != "no NCCL")


@pytest.mark.parametrize("when", ["at the start", "later", "in NCCL"])
def test_without_memory_on_one_rank_the_sum_keeps_its_way(when, world, seen, monkeypatch):
    class Failing(nccl.NcclCommunicator):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            if self.size == 2:
                self.abort()
                raise nccl.NcclError("unhandled CUDA error")

    with pairs(world) as comm:
        if when != "at the start":
            step(Averager(comm))
        if world.rank == 2 and when == "in NCCL":
            monkeypatch.setattr(nccl, "NcclCommunicator", Failing)
        elif world.rank == 2:
            monkeypatch.setattr(nccl, "free_bytes", lambda number: 1 << 28)
        on_gpu, on_host = (Averager(comm, **BY_NODES[0]) for _ in range(2))
        for seed in range(2):
            np.testing.assert_array_equal(step(on_gpu, cupy, seed), step(on_host, np, seed))
    is_affected = when == "at the start" or world.rank % 2 == 0
    assert bool(seen.sent[2]) == (not is_affected and world.size == 4)


@pytest.mark.parametrize("has_error", [False, True])
def test_no_garbage_is_collected_during_an_abort(has_error, world, seen, monkeypatch):
    comm, may_collect = pairs(world), seen.may_collect

    def give_up(error):
        may_collect.append(gc.isenabled())
        comm.transport.fail()

    monkeypatch.setattr(_nccl, "_ABORT_SECONDS", 20)
    step(Averager(comm, **BY_NODES[0]))
    world.Barrier()
    if has_error:
        monkeypatch.setattr(comm.transport, "give_up", give_up)
        _nccl._open[-1]._abort(nccl.NcclError("invalid usage"))
    comm.abandon()
    assert may_collect == [False] * (has_error + len(seen.made))
    assert gc.isenabled()


def test_no_garbage_is_collected_while_kernels_are_awaited(world, seen, monkeypatch):
    comm, may_collect, wait = pairs(world), [], _nccl.Nccl._has_reached

    def watched(*arguments):
        may_collect.append(gc.isenabled())
        return wait(*arguments)

    monkeypatch.setattr(_nccl.Nccl, "_has_reached", watched)
    step(Averager(comm, **BY_NODES[0]))
    comm.free()
    assert set(may_collect) == {False}
    assert gc.isenabled()


@pytest.mark.parametrize(
    "fault", ["error", "stops", "stops before it joins", "joins late, and NCCL cuts"]
)
def test_a_fault_in_the_node_ends_all_ranks(fault, world, seen, monkeypatch):
    comm = pairs(world)
    average = Averager(comm, **BY_NODES[0])
    step(Averager(comm) if "joins" in fault else average)
    comm.timeout = 30 if fault == "error" else 2

    def stop(*_):
        world.Barrier()
        raise MemoryError("amid the step")

    expected = CollectiveTimeout, RankFailed
    if world.rank == 2 and fault == "error":
        seen.faulty, expected = 2, nccl.NcclError
    elif world.rank == 2:
        expected = MemoryError
        owner = (nccl_communicators, "_gather_in_node") if "joins" in fault else (sums._Plan, "run")
        monkeypatch.setattr(*owner, stop)
    elif "cuts" in fault and world.rank % 2:  # as the real NCCL does when rank 0 aborts
        seen.breaks = time.monotonic() + 1.5
    with pytest.raises(expected):
        [step(average) for _ in range(2)]
    cupy.cuda.Device().synchronize()  # no kernel is left waiting
    for thread in _nccl._aborts:
        thread.join(20)
        assert not thread.is_alive()
    if expected is not MemoryError:
        world.Barrier()
    comm.abandon()
