"""OpenMP's threads share a rank's sums and copies, and change no bit."""

import threading
from contextlib import contextmanager
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from placed_ranks import movement_faults, placed

from paropt_hpc import Averager, _native
from paropt_hpc._util import affinity
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.errors import ConfigError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.sanitized]

SHORT, LONG = 70_001, 1_300_003  # LONG takes several of the longest rounds


@contextmanager
def threads(count, forced="1"):
    """Yield a function that returns the bytes of each thread in a call."""

    def touched(call):
        before = native.load().touched_by_thread()
        call()
        return np.subtract(native.load().touched_by_thread(), before)

    usual = _native.openmp_threads(), _native.entries_per_thread()
    native.load().lend_threads(_native.thread_team())
    _native.set_openmp_threads(count)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PAROPT_FORCE_THREADS", forced)
            yield touched
    finally:
        _native.set_openmp_threads(usual[0])
        _native.set_entries_per_thread(usual[1])


def tasks():
    return len([*Path("/proc/self/task").iterdir()])


def values(comm, n, dtype=np.float32):
    return np.random.default_rng([n, comm.rank]).standard_normal(n).astype(dtype)


def allreduce(comm, n, dtype=np.float32, op="mean"):
    return comm.allreduce(values(comm, n, dtype), op, "hierarchical")


def in_shared_memory(comm, n):
    shared = comm.empty(n)
    shared[:] = values(comm, n)
    return comm.allreduce(shared, "sum", "hierarchical")


def reduce_scatter(comm, n):
    comm.reduce_scatter(values(comm, n * comm.size), part := np.empty(n, np.float32))
    return part


def allgather(comm, n):
    comm.allgather(values(comm, n), every := np.empty(n * comm.size, np.float32))
    return every


def neighbor_exchange(comm, n):
    comm.neighbor_exchange(vector := values(comm, n), topology.ring(comm.size))
    return vector


def averaged(comm, n, parts=1, **options):
    average, vector = Averager(comm, **options), values(comm, n)
    arrays = np.array_split(vector, parts)
    for _ in range(2):
        average(arrays, out=arrays)
    return vector


CALLS = {
    "allreduce": allreduce,
    "bfloat16": lambda comm, n: allreduce(comm, 2 * n, ml_dtypes.bfloat16),
    "complex product": lambda comm, n: allreduce(comm, n, np.complex128, "prod"),
    "zero-copy": in_shared_memory,
    "reduce_scatter": reduce_scatter,
    "allgather": allgather,
    "neighbor_exchange": neighbor_exchange,
    "gossip": lambda comm, n: averaged(comm, n, 3, topology="ring", mixing_momentum=0),
}
BY_NODES = {
    "dense": {},
    "top-k": {"density": 0.01, "hierarchical": True},
    "2-bit top-k": {"density": 0.04, "bits": 2, "hierarchical": True},
    "method topk": {"method": "topk"},
    "method quantized": {"method": "quantized"},
    "gossip": {"topology": "ring", "hierarchical": True},
    "4-bit gossip": {"topology": "mesh", "bits": 4, "hierarchical": True},
}


def compare_with_one_thread(make, call, count, forced="1"):
    """Return the bytes of each thread."""
    with threads(1, "0"), make() as comm:
        expected = call(comm).tobytes()
    found = []
    with threads(count, forced) as touched, make() as comm:
        shares = touched(lambda: found.append(call(comm).tobytes()))
    assert found == [expected]
    assert len(shares) == count
    return shares


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize(
    ("n", "forced"), [(SHORT, "1"), pytest.param(LONG, "cores", marks=pytest.mark.medium)]
)
def test_all_threads_work_and_give_the_bits_of_one(world, name, n, forced):
    shares = compare_with_one_thread(
        lambda: placed(world, 0), lambda comm: CALLS[name](comm, n), 3, forced
    )
    assert shares.max() < 0.45 * shares.sum()


@pytest.mark.medium
@pytest.mark.parametrize("name", ["allreduce", "reduce_scatter", "gossip"])
def test_ranks_may_have_unlike_threads(world, name):
    count = 1 + world.rank % 3
    shares = compare_with_one_thread(
        lambda: placed(world, 0), lambda comm: CALLS[name](comm, 300_000), count
    )
    assert shares.all()


@pytest.mark.mpi(min_size=3)
@pytest.mark.ranks(3, gate=(4,))
@pytest.mark.parametrize("name", BY_NODES)
@pytest.mark.parametrize("parts", [1, pytest.param(5, marks=pytest.mark.medium)])
def test_methods_by_nodes_give_the_bits_of_one_thread(world, name, parts):
    shares = compare_with_one_thread(
        lambda: placed(world, world.rank // 2),
        lambda comm: averaged(comm, parts * SHORT, parts, **BY_NODES[name]),
        2,
    )
    assert shares.all() or world.rank == world.size - 1  # which may be alone on its node


@pytest.mark.parametrize("single_copy", ["0", "1"])
@pytest.mark.parametrize("n", [SHORT, pytest.param(LONG, marks=pytest.mark.medium)])
def test_divided_copies_move_the_right_bytes(world, monkeypatch, single_copy, n):
    monkeypatch.setenv("PAROPT_SINGLE_COPY", single_copy)
    faults = []
    with threads(3) as touched, placed(world, 0) as comm:
        shares = touched(lambda: faults.extend(movement_faults(comm, n)))
    assert not faults
    assert shares.all()


@pytest.mark.parametrize(
    ("cores", "n", "workers"), [(3, 400_000, 2), (2, 400_000, 0), (3, 9000, 0)]
)
def test_a_team_needs_cores_of_its_own_and_a_long_vector(world, monkeypatch, cores, n, workers):
    monkeypatch.setattr(affinity, "cores_per_rank", lambda _: cores)
    with threads(3, "0") as touched, placed(world, 0) as comm:
        shares = touched(lambda: allreduce(comm, n))
    assert np.count_nonzero(shares[1:]) == workers


def test_no_other_thread_starts_a_team(world):
    def on_another_thread():
        _native.set_openmp_threads(3)
        allreduce(comm, SHORT)
        counts.append(tasks() - 1)

    with threads(3) as touched, placed(world, 0) as comm:
        assert touched(lambda: allreduce(comm, SHORT)).all()
        counts = [tasks()]
        (thread := threading.Thread(target=on_another_thread)).start()
        thread.join()
    assert counts[1] <= counts[0]


@pytest.mark.medium
def test_a_collective_that_moves_to_the_progress_thread_starts_no_team(world):
    """PyTorch's requests run in the rounds of blocking collectives."""
    with threads(3) as touched, placed(world, 0) as comm:
        assert touched(lambda: allreduce(comm, SHORT)).all()
        start, vector = comm.transport.deferred.allreduce, np.zeros(LONG, np.float32)
        start(vector, "sum", "auto", None).wait()
        before = tasks()
        for polls in range(1, 30, 4):
            request = start(vector, "sum", "auto", None)
            for _ in range(polls):
                request.done()
            poll(request._has_succeeded, 30)
        after = tasks()
    assert after <= before


def test_a_wrong_switch_is_refused(world):
    with threads(2, "yes"), pytest.raises(ConfigError, match="0, 1 or cores, got 'yes'"):
        Communicator(world)
