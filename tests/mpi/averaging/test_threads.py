"""The threads of a rank share each long step of the methods and of `rtol`, and change no bit."""

import os
import pickle
from contextlib import nullcontext
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed
from thread_counts import loops_of, threads_on_short_loops
from tolerance_cases import BLOCK, rows_of

from paropt_hpc import Averager, _native
from paropt_hpc.comm import Communicator, communicator
from paropt_hpc.comm.core import native
from paropt_hpc.compress.arithmetic import scale
from paropt_hpc.exchange.delta.buffers import sizes_of
from paropt_hpc.exchange.delta.references import ReferenceVectors
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.quantized import pipeline
from paropt_hpc.exchange.quantized.shard import QuantizedShard
from paropt_hpc.kernels.array_list import copy_vector

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

WORLD = MPI.COMM_WORLD
GRAIN = _native.entries_per_thread()
THREADS = 4
LONG = 1_100_003
STEPS = {
    "quantized": {"bits": 4},
    "delta": {"method": "quantized"},
    "rtol": {"rtol": 1e-4},
    "topk": {"method": "topk"},
    "gossip": {"topology": "mesh", "bits": 4, "hierarchical": True},
}


@pytest.fixture(autouse=True)
def any_cores(monkeypatch):
    monkeypatch.setenv("PAROPT_FORCE_THREADS", "cores")


def noise(n, dtype="f4"):
    return np.random.default_rng(WORLD.rank).standard_normal(n, dtype)


def nothing(*_):
    pass


def lone_share(nodes, n):
    """Return the share of the last of some nodes, whose messages go nowhere."""
    route = SimpleNamespace(has_mpi=True, guard=nullcontext(), begin=nothing)
    route.count_start = route.count_wait = nothing
    comm = SimpleNamespace(transport=route, shape=SimpleNamespace(nodes=nodes))
    peers = SimpleNamespace(rank=nodes - 1, size=nodes, swap=nothing)
    share = QuantizedShard(comm, Nodes(range(nodes), nodes - 1), peers, n, 4, np)
    share.use_direct_steps()
    return share


def counted_passes(monkeypatch):
    """Return a list that gets the loops of each pass of a pipeline, which posts no messages."""
    passes, run = [], pipeline.Pipeline.run

    def counted(one):
        return lambda group: passes.append(loops_of(one, group))

    def counting(own, encode, combine, decode, threads):
        run(own, *map(counted, (encode, combine, decode)), threads)

    arrived = SimpleNamespace(Test=lambda: True, wait=nothing)
    monkeypatch.setattr(pipeline, "post", lambda *_: arrived)
    monkeypatch.setattr(pipeline.Pipeline, "run", counting)
    return passes


def idle_passes(nodes, n, passes):
    """Return those of a step with copies and of one without that have not used all threads."""
    share, vector = lone_share(nodes, n), np.zeros(n, "f4")
    sizes = sizes_of(share, vector.dtype)
    copies = ReferenceVectors(share, vector.dtype, lambda name: np.zeros(*sizes[name]), {})
    copies.is_late = True
    passes.clear()
    share.average_into(vector, vector)
    copies.average_into(vector, vector)
    assert len(passes) >= 4
    return [one for one in passes if one != [THREADS]]


@pytest.mark.ranks(2, only=True)
def test_no_size_and_no_number_of_nodes_leaves_the_threads_idle(monkeypatch, report_faults):
    """The quantized steps shrink, and with them the length of a segment and of a parallel loop.

    Top-k and gossip pass over the whole vector, whatever the number of nodes.
    """
    faults, shrunk = [], 256
    sizes = [round(n) for n in np.geomspace(270_000, 70_000_000, 17)]
    with monkeypatch.context() as patch, threads_on_short_loops(THREADS, GRAIN // shrunk):
        patch.setattr(pipeline, "_MIN_ROWS", pipeline._MIN_ROWS // shrunk)
        passes = counted_passes(patch)
        for nodes in range(2 + WORLD.rank, 65, 2):
            for n in sizes[nodes // 2 % 4 :: 4] if nodes > 9 else sizes:
                if idle := idle_passes(nodes, n // shrunk, passes):
                    faults.append(("quantized", nodes, n, idle))
    for nodes, ranks, n in product(range(2, 65), (1, 2, 4), sizes):
        for item, threads, width in (4, 2, 15), (4, 16, 24), (8, 128, 32):
            divided = native.load().divided_segment(n // BLOCK, item, nodes, ranks, threads, width)
            if n > max(530_000, 70_000 * nodes * ranks) and not divided:
                faults.append(("rtol", nodes, ranks, n, threads))
    with Communicator(WORLD, node_size=1) as comm, threads_on_short_loops(THREADS, GRAIN // 16):
        for name in "topk", "gossip":
            for n in sizes[4:12]:
                average = Averager(comm, **STEPS[name])
                vector = average(noise(n // 16))
                if loops_of(average, vector, out=vector).count(THREADS) < 2:
                    faults.append((name, n))
    report_faults(faults)


def outcome(name, threads, node_size=1, *, is_in_place=True):
    """Return the bytes of some long steps and of their state, and the loops of the last step."""
    with threads_on_short_loops(threads, GRAIN), Communicator(WORLD, node_size=node_size) as comm:
        average, results, given = Averager(comm, **STEPS[name]), [], noise(LONG + 3)
        for step in range(3):
            vector = given[step : step + LONG].copy()
            out = vector if is_in_place else np.empty_like(vector)
            loops = loops_of(average, vector, out=out)
            results.append(out.tobytes())
        return (results, pickle.dumps(average.state_dict())), loops


@pytest.mark.parametrize("name", STEPS)
def test_long_steps_have_the_same_bits_on_unequal_threads(name):
    expected, loops = outcome(name, 1)
    assert not loops
    threads = (2, 1, THREADS)[WORLD.rank % 3]
    found, loops = outcome(name, threads)
    assert found == expected
    assert threads == 1 or (loops.count(threads) >= 2 and len(loops) < 30)


@pytest.mark.medium
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("name", STEPS)
def test_so_have_those_of_unequal_nodes(name):
    assert outcome(name, THREADS, node_size=2)[0] == outcome(name, 1, node_size=2)[0]


@pytest.mark.parametrize("overlap", [False, True])
def test_so_has_gradient_tracking(overlap):
    def ending(threads):
        with threads_on_short_loops(threads, GRAIN), Communicator(WORLD, node_size=1) as comm:
            gossip, given = Averager(comm, method="gossip", overlap=overlap), noise(LONG + 7)
            w = np.zeros(LONG, "f4")
            for step in range(7):
                gradient = given[step : step + LONG] + w
                loops = loops_of(gossip.gradients, gradient, at=w, out=gradient)
                w -= gradient / 8
                loops += loops_of(gossip, w, out=w)
            return w.tobytes(), loops

    threads = (2, 1, THREADS)[WORLD.rank % 3]
    (expected, _), (found, loops) = ending(1), ending(threads)
    assert found == expected
    assert threads == 1 or (loops.count(threads) >= 3 and len(loops) < 30)


def test_gossip_copies_to_another_array_with_its_threads():
    expected, in_place = outcome("gossip", 2)
    found, apart = outcome("gossip", 2, is_in_place=False)
    assert found == expected
    assert len(apart) == len(in_place) + 1


def test_a_long_copy_between_overlapping_vectors_is_that_of_numpy():
    whole = noise(2 * LONG)
    expected = whole[:-5].copy()
    with threads_on_short_loops(THREADS):
        np.testing.assert_array_equal(copy_vector(whole[:-5], whole[5:]), expected)


@pytest.mark.sanitized
@pytest.mark.parametrize(
    ("kind", "dtype", "duplex_bytes"),
    [
        ("some cancel", "f8", None),
        pytest.param("not finite", "f4", 63 * 1024, marks=pytest.mark.medium),
        pytest.param("sparse", "f8", 7 * 1024, marks=pytest.mark.medium),
    ],
)
def test_rtol_joins_slabs_with_rejected_blocks_in_bounded_memory(
    monkeypatch, kind, dtype, duplex_bytes
):
    own = np.tile(rows_of(kind, WORLD.size, 401 * BLOCK, dtype)[WORLD.rank], 50)
    if duplex_bytes:  # as between hosts under Open MPI
        monkeypatch.setattr(communicator, "duplex_bytes", lambda _: duplex_bytes)
    found = []
    for threads in 1, 8 - WORLD.rank:
        with threads_on_short_loops(threads, GRAIN), placed(WORLD, WORLD.rank) as comm:
            before = comm.memory_bytes
            loops = loops_of(comm.allreduce, result := own.copy(), "mean", rtol=1e-4)
            found.append(result.tobytes())
            assert comm.memory_bytes - before < 22e6
    assert found[0] == found[1]
    assert 4 <= len(loops) < own.size / 30_000


@pytest.mark.medium
@pytest.mark.mpi(min_size=6)
@pytest.mark.ranks(6)
def test_rtol_joins_the_slabs_of_nodes_with_several_ranks():
    own = np.tile(rows_of("some cancel", WORLD.size, 401 * BLOCK)[WORLD.rank], 12)
    found = []
    for threads in 1, 2:
        with threads_on_short_loops(threads, GRAIN), placed(WORLD, min(WORLD.rank, 4)) as comm:
            found.append(comm.allreduce(own.copy(), "mean", rtol=1e-4).tobytes())
    assert found[0] == found[1]


@pytest.mark.parametrize("factor", [1 / 3, np.float64(1 / 3), np.float32(1 / 3)], ids=repr)
def test_a_long_vector_is_scaled_as_by_numpy(factor):
    expected = noise(LONG)
    expected *= factor
    with threads_on_short_loops(THREADS):
        scale(found := noise(LONG), factor)
    assert found.tobytes() == expected.tobytes()


@pytest.mark.ranks(2, only=True)
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_child_still_copies_a_long_vector():
    source, target = noise(2 * LONG), np.zeros(2 * LONG, "f4")
    with threads_on_short_loops(THREADS, GRAIN):
        assert loops_of(copy_vector, source, np.empty_like(source)) == [THREADS]
        if (child := os.fork()) == 0:
            os._exit(int((copy_vector(source, target) != source).any()))
    assert os.waitpid(child, 0)[1] == 0
