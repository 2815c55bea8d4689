"""`Averager` on lists of arrays in any layout: without a packed copy, and with the bits of one."""

import pickle
from unittest.mock import Mock

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.exchange.quantized import pipeline
from paropt_hpc.kernels import message

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3), pytest.mark.sanitized]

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


def unaligned(arrays):
    """Return copies that only NumPy can pack, since they are not aligned."""
    return [
        np.frombuffer(bytearray(b"." + x.tobytes()), x.dtype, offset=1).reshape(x.shape)
        for x in arrays
    ]


def same(first, second):
    return all(a.tobytes() == b.tobytes() for a, b in zip(first, second, strict=True))


def has_vector(average):
    return bool(average._engine.packing.room.cache_info().currsize)


@pytest.mark.parametrize("dtype", ["f4", pytest.param("f8", marks=pytest.mark.medium)])
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_results_and_states_are_those_of_a_packed_copy(comm, options, dtype):
    average, packed = Averager(comm, **options), Averager(comm, **options)
    for step in range(4):
        given, other = drawn(comm.rank, step, dtype), drawn(0, 9, dtype)
        expected = packed(unaligned(given))
        out = [given, list(given), other, None][step]
        given[1].flags.writeable = step < 2
        assert same(average(given, out=out), expected)
        assert step < 2 or same(given, drawn(comm.rank, step, dtype))
    assert pickle.dumps(average.state_dict()) == pickle.dumps(packed.state_dict())
    assert not has_vector(average) or comm.transport.checks or comm.size == 1
    assert same(average.finish(given), packed.finish(unaligned(given)))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("segment_bytes", [5000, 300_000])
def test_the_ring_between_nodes_needs_no_packed_copy(world, segment_bytes, dtype):
    with Communicator(world, node_size=1, segment_bytes=segment_bytes, check=False) as comm:
        average, given = Averager(comm), drawn(comm.rank, 0, dtype)
        expected = Averager(comm)(unaligned(given))
        assert same(average(given), expected)
        assert same(given, drawn(comm.rank, 0, dtype))
        assert same(average(given, out=given), expected)
        chosen = comm.choice.choose("auto", sum(one.nbytes for one in given))
        assert not has_vector(average) or (comm.size > 3 and chosen != "ring")


LAYOUTS = [np.asarray, np.asfortranarray, lambda x: np.repeat(x, 2, -1)[..., ::2]]
GOSSIP = [{"topology": "ring"}, {"topology": "ring", "bits": 4}]


@pytest.mark.parametrize("dtype", ["f4", pytest.param("f2", marks=pytest.mark.medium)])
@pytest.mark.parametrize(
    "node_size", [1, *(pytest.param(x, marks=pytest.mark.medium) for x in (2, 3, None))]
)
@pytest.mark.parametrize("options", METHODS + GOSSIP, ids=str)
def test_layouts_may_differ_between_ranks_and_calls(world, options, node_size, dtype):
    with Communicator(world, node_size=node_size) as comm:
        average, packed = (Averager(comm, hierarchical=bool(node_size), **options) for _ in "12")
        for step in range(3):
            arrays = [one.astype(dtype) for one in drawn(comm.rank, step)]
            samples = None if "topology" in options or step == 1 else 1 + comm.rank
            expected = packed(unaligned(arrays), samples=samples)
            given = list(map(LAYOUTS[(step + comm.rank) % 3], arrays))
            assert same(average(given, out=given if step else None, samples=samples), expected)


@pytest.mark.parametrize("node_size", [1, 2])
@pytest.mark.parametrize("bits", [2, 4])
def test_segments_change_neither_bits_nor_traffic(world, monkeypatch, node_size, bits):
    def run():
        with Communicator(world, node_size=node_size) as comm:
            average = Averager(comm, bits=bits)
            means = [average(drawn(comm.rank, step)) for step in range(3)]
            swaps = comm.traffic["swap"]
            return pickle.dumps([means, average.state_dict(), swaps.bytes_sent, swaps.calls])

    whole, posted = run(), Mock(wraps=pipeline.post)
    monkeypatch.setattr(pipeline, "_MIN_ROWS", 50)
    monkeypatch.setattr(pipeline, "post", posted)
    assert run() == whole
    if (bits, world.rank) == (4, 0) and world.size > node_size:
        assert posted.call_count > 12


@pytest.mark.mpi(min_size=2)
def test_a_few_doubles_among_floats_are_named_once(comm, caplog):
    average = Averager(comm)
    Averager(comm)([np.ones(9000, "f4"), 0.5])
    Averager(comm)([np.ones(9000), np.ones(3, "f4")])
    for late in None, np.ones(3, "f4"):
        average({"w": np.ones(9000, "f4"), "loss": np.float64(1), "late": late})
    assert len(caplog.messages) == caplog.text.count("['loss'] is float64") == (comm.rank == 0)


def tied(arrays):
    arrays[4] = arrays[1]
    return arrays, arrays


def permuted(arrays):
    return arrays, [arrays[i] for i in (0, 4, 2, 3, 1, 5, 6)]


def shifted(arrays):
    longer = np.append(arrays[5], arrays[3])
    return [*arrays[:5], longer[:-1], arrays[6]], [*arrays[:5], longer[1:], arrays[6]]


def into_unaligned(arrays):
    return arrays, unaligned(arrays)


@pytest.mark.medium
@pytest.mark.parametrize("node_size", [None, 1, 2])
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_one_rank_may_need_the_copy(world, options, node_size):
    with Communicator(world, node_size=node_size) as comm:
        average, packed = Averager(comm, **options), Averager(comm, **options)
        for step, change in enumerate([None, tied, permuted, shifted, into_unaligned, None]):
            given = out = drawn(comm.rank, step)
            if change and comm.rank == step % comm.size:
                given, out = change(given)
            expected = packed(unaligned(given))
            if out[1] is out[4]:
                expected[1] = expected[4]
            assert same(average(given, out=out), expected)


@pytest.mark.parametrize("value", [0, 1, np.inf, np.nan])
def test_top_k_of_equal_entries(comm, value):
    average, packed = Averager(comm, density=0.01), Averager(comm, density=0.01)
    for given in [np.full(shape, value, "f4") for shape in SHAPES], drawn(comm.rank, 0):
        assert same(average(given), packed(unaligned(given)))


def test_the_sparse_allreduce_takes_no_list(comm):
    sent = message.encode(np.zeros(1, np.uint32), np.ones(1, np.float32), 4)
    with pytest.raises(TypeError, match="dense_out"):
        sparse_allreduce(comm, sent, [np.zeros(4, np.float32)])
