"""`Averager` on lists of large arrays: without a packed copy, and with the bits of one."""

import pickle

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import message

pytestmark = pytest.mark.mpi

SHAPES = [(3,), (301, 257), (0, 2), (1,), (301, 257), (90001,), (17,)]
METHODS = [{}, *({"density": x} for x in (0.01, 0.1, 0.9)), *({"bits": x} for x in (1, 2, 4))]
METHODS.append({"density": 0.05, "bits": 2})


@pytest.fixture
def comm(world):
    with Communicator(world) as made:
        yield made


def drawn(rank, step, dtype=np.float32):
    random = np.random.default_rng([rank, step])
    return [random.random(shape, dtype) - 0.5 for shape in SHAPES]


def strided(arrays):
    """Return copies that have to be packed."""
    return [one.copy("F") for one in arrays]


def same(first, second):
    return all(a.tobytes() == b.tobytes() for a, b in zip(first, second, strict=True))


def has_vector(average):
    return "_vector" in vars(average._packing)


@pytest.mark.parametrize("dtype", ["f4", pytest.param("f8", marks=pytest.mark.medium)])
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_results_and_states_are_those_of_a_packed_copy(comm, options, dtype):
    average, packed = Averager(comm, **options), Averager(comm, **options)
    for step in range(4):
        given, other = drawn(comm.rank, step, dtype), drawn(0, 9, dtype)
        expected = packed(strided(given))
        out = [given, list(given), other, None][step]
        given[1].flags.writeable = step < 2
        assert same(average(given, out=out), expected)
        assert step < 2 or same(given, drawn(comm.rank, step, dtype))
    assert pickle.dumps(average.state_dict()) == pickle.dumps(packed.state_dict())
    assert has_vector(packed)
    assert not has_vector(average) or comm.shape.nodes > 1 or comm.size > 4
    assert same(average.finish(given), packed.finish(strided(given)))


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("segment_bytes", [5000, 300_000])
def test_the_ring_between_nodes_needs_no_packed_copy(world, segment_bytes, dtype):
    with Communicator(world, node_size=1, segment_bytes=segment_bytes, check=False) as comm:
        average, given = Averager(comm), drawn(comm.rank, 0, dtype)
        expected = Averager(comm)(strided(given))
        assert same(average(given), expected)
        assert same(given, drawn(comm.rank, 0, dtype))
        assert same(average(given, out=given), expected)
        chosen = comm.choice.choose("auto", sum(one.nbytes for one in given))
        assert not has_vector(average) or (comm.size > 3 and chosen != "ring")


def tied(arrays):
    arrays[4] = arrays[1]
    return arrays, arrays


def permuted(arrays):
    return arrays, [arrays[i] for i in (0, 4, 2, 3, 1, 5, 6)]


def shifted(arrays):
    longer = np.append(arrays[5], arrays[3])
    return [*arrays[:5], longer[:-1], arrays[6]], [*arrays[:5], longer[1:], arrays[6]]


def into_strided(arrays):
    return arrays, strided(arrays)


@pytest.mark.medium
@pytest.mark.parametrize("node_size", [None, 1, 2])
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_one_rank_may_need_the_copy(world, options, node_size):
    with Communicator(world, node_size=node_size) as comm:
        average, packed = Averager(comm, **options), Averager(comm, **options)
        for step, change in enumerate([None, tied, permuted, shifted, into_strided, None]):
            given = out = drawn(comm.rank, step)
            if change and comm.rank == step % comm.size:
                given, out = change(given)
            expected = packed(strided(given))
            if out[1] is out[4]:
                expected[1] = expected[4]
            assert same(average(given, out=out), expected)


@pytest.mark.parametrize("value", [0, 1, np.inf, np.nan])
def test_top_k_of_equal_entries(comm, value):
    average, packed = Averager(comm, density=0.01), Averager(comm, density=0.01)
    for given in [np.full(shape, value, "f4") for shape in SHAPES], drawn(comm.rank, 0):
        assert same(average(given), packed(strided(given)))


def test_the_sparse_allreduce_takes_no_list(comm):
    sent = message.encode(np.zeros(1, np.uint32), np.ones(1, np.float32), 4)
    with pytest.raises(TypeError, match="dense_out"):
        sparse_allreduce(comm, sent, [np.zeros(4, np.float32)])
