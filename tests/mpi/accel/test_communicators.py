"""The accelerated communicator gives the library's results, by the same route on all ranks."""

import array
import copy
import ctypes
import dataclasses
import mmap
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.accel import Intracomm, buffers, communicators
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.errors import ConfigError

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.ranks(2, 3, gate=(4,)),
    pytest.mark.collective,
]
N = buffers.MIN_COUNT
ROUNDED = 1 << 16


@pytest.fixture(scope="module")
def fast():
    made = Intracomm(MPI.COMM_WORLD).Dup()
    yield made
    made.Free()


@pytest.fixture
def fresh(world):
    made = Intracomm(world, rtol=1e-4).Dup()
    yield made
    made.free()


@pytest.fixture
def taken(monkeypatch):
    """The tolerance of each sum that reaches our all-reduce."""
    calls, allreduce = [], Communicator.allreduce

    def counted(comm, buffer, op, algorithm, out, rtol):
        calls.append(rtol)
        return allreduce(comm, buffer, op, algorithm, out, rtol)

    def counted_shortcuts(transport):
        entries = vars(transport)["shortcuts"]

        def entry(*arguments):
            if is_done := entries.allreduce(*arguments):
                calls.append(None)
            return is_done

        return dataclasses.replace(entries, allreduce=entry)

    shortcuts = property(counted_shortcuts, lambda own, given: vars(own).update(shortcuts=given))
    monkeypatch.setattr(Transport, "shortcuts", shortcuts, raising=False)
    monkeypatch.setattr(Communicator, "allreduce", counted)
    return calls


def term(rank, dtype="d", n=N):
    unit = 1 + 2j if np.dtype(dtype).kind == "c" else 1
    return ((np.arange(n) % 101 + rank) * unit).astype(dtype)


def total(comm, *form):
    return sum(term(rank, *form) for rank in range(comm.size))


def noise(rank):
    return np.random.default_rng(rank).normal(size=ROUNDED)


class DLPack:
    def __init__(self, values):
        self.__dlpack__, self.__dlpack_device__ = values.__dlpack__, values.__dlpack_device__


def padded(values, offset=0):
    """Return a copy with two zeros before it, which starts so many bytes after an aligned one."""
    whole = np.zeros(values.nbytes + 2 * values.itemsize + offset, "B")[offset:].view(values.dtype)
    whole[2:] = values
    return whole


SPELLINGS = {
    "array": lambda x, kind: x[2:],
    "fortran": lambda x, kind: x[2:].reshape(4, -1).T,
    "subclass": lambda x, kind: np.ma.array(x[2:].reshape(4, -1).T),
    "memoryview": lambda x, kind: memoryview(x[2:]),
    "bare buffer": lambda x, kind: pickle.PickleBuffer(x[2:].reshape(4, -1).T),
    "dlpack": lambda x, kind: DLPack(x[2:]),
    "datatype": lambda x, kind: [x[2:], kind],
    "typecode": lambda x, kind: (x[2:], x.dtype.char),
    "bytes": lambda x, kind: [x[2:].view("B"), kind],
    "address": lambda x, kind: [MPI.buffer.fromaddress(x[2:].ctypes.data, x[2:].nbytes), kind],
    "count": lambda x, kind: [x[2:], np.int64(N)],
    "first entry": lambda x, kind: [x[2:3], N, kind],
    "displacement": lambda x, kind: [x, (N, 2)],
    "no count": lambda x, kind: [x, (None, 2), kind],
    "four items": lambda x, kind: [x, N, 2, kind],
}


@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("dtype", list("fdFD"))
@pytest.mark.parametrize("offset", [0, 1])
def test_one_rank_may_spell_and_align_its_buffers_differently(fast, taken, spelling, dtype, offset):
    spell, offset = (SPELLINGS[spelling], offset) if fast.rank == 1 else (SPELLINGS["array"], 0)
    x, y = (padded(term(rank, dtype), offset) for rank in (fast.rank, 9))
    kind = MPI.Datatype.fromcode(dtype)
    fast.Allreduce(sendbuf=spell(x, kind), recvbuf=spell(y, kind), op=MPI.Op(MPI.SUM))
    fast.Allreduce(MPI.IN_PLACE if fast.rank else None, spell(x, kind))
    assert len(taken) == 2
    np.testing.assert_array_equal([x, y], 2 * [padded(total(fast, dtype))])
    assert buffers.message_bytes(spell(x, kind)) == N * x.itemsize


def test_buffers_need_not_be_numpys(fast, taken):
    result = (ctypes.c_double * N)() if fast.rank else array.array("d", bytes(8 * N))
    fast.Allreduce([term(fast.rank).tobytes(), MPI.DOUBLE], result)
    assert (list(result), len(taken)) == (total(fast).tolist(), 1)


def test_buffers_may_overlap_on_one_rank(fast):
    x = padded(term(fast.rank))
    result = x[:N] if fast.rank else np.empty(N)
    fast.Allreduce(x[2:], result)
    np.testing.assert_array_equal(result, total(fast))


@pytest.mark.parametrize(
    ("dtype", "count", "op"),
    [("d", N - 1, MPI.SUM), ("l", N, MPI.SUM), ("g", N, MPI.SUM), ("d", N, MPI.MAX)],
)
def test_other_reductions_stay_the_librarys(fresh, world, dtype, count, op):
    ours, theirs = term(world.rank, dtype), term(world.rank, dtype)
    fresh.Allreduce(MPI.IN_PLACE, [ours, count] if world.rank else ours[:count], op)
    world.Allreduce(MPI.IN_PLACE, [theirs, count], op)
    np.testing.assert_array_equal(ours, theirs)
    assert communicators.attached(fresh) is None


def test_memory_of_a_gpu_is_not_taken():
    class OnGpu:
        nbytes, __cuda_array_interface__ = 8 * N, None

    unreadable = mmap.mmap(-1, 8 * N, prot=0)  # as the host sees a GPU's addresses
    by_address = MPI.buffer.fromaddress(MPI.Get_address(unreadable), 8 * N)
    for spec in OnGpu(), [OnGpu(), MPI.DOUBLE], [by_address, N, MPI.DOUBLE]:
        assert buffers.long_buffer(spec) == buffers.ON_GPU


@pytest.mark.parametrize(
    "arguments",
    [
        (np.ones(N), np.ones(N + 1)),
        (np.ones(N, "f"), np.ones(N)),
        (np.ones(2 * N)[::2], np.ones(N)),
        (None, memoryview(np.ones(2 * N))[::2]),
        (None, np.frombuffer(bytes(8 * N))),
        (None, [bytes(8 * N), MPI.DOUBLE]),
        (None, np.ones(N, np.dtype("d").newbyteorder())),
        (None, [bytearray(8 * N + 1), MPI.DOUBLE]),
        (None, [np.ones(N), (N, -1)]),
        (None, [np.ones(N), float(N)]),
        (None, [np.ones(N), "no type"]),
        (None, [np.ones(N)]),
        (None, np.ones(N), "sum"),
        (np.ones(N), None),
    ],
)
def test_errors_are_the_librarys(fast, world, arguments):
    with pytest.raises((TypeError, ValueError, KeyError, BufferError)) as theirs:
        world.Allreduce(*arguments)
    with pytest.raises(theirs.type) as ours:
        fast.Allreduce(*arguments)
    assert str(ours.value) == str(theirs.value)


LIKE = {
    "vector": lambda rank: term(rank, "F"),
    "fortran": lambda rank: term(rank).reshape(4, -1).T,
    "slice": lambda rank: term(rank, "f", 2 * N).reshape(4, -1)[:, ::2],
    "unaligned": lambda rank: padded(term(rank), rank),
}
UNLIKE = {
    "number": float,
    "text": str,
    "list": lambda rank: [rank],
    "short": lambda rank: term(rank, "d", N - 1),
    "integers": lambda rank: term(rank, "l"),
    "masked": lambda rank: np.ma.masked_equal(term(rank), 5),
    "swapped": lambda rank: term(rank, np.dtype("d").newbyteorder()),
    "permuted": lambda rank: term(rank).reshape(2, 4, -1).transpose(1, 0, 2),
    "zero on rank 0": lambda rank: term(rank) if rank else 0,
    "short on the others": lambda rank: np.ones(1) if rank else term(rank),
    "dtypes": lambda rank: term(rank, "d" if rank else "f"),
    "shapes": lambda rank: term(rank)[None] if rank else term(rank),
    "orders": lambda rank: term(rank).reshape(4, -1).copy("F" if rank else "C"),
}


@pytest.mark.parametrize("name", LIKE | UNLIKE)
def test_the_lowercase_call_takes_only_like_arrays(fast, world, taken, name):
    own = (LIKE | UNLIKE)[name](world.rank)
    ours, theirs = fast.allreduce(own), world.allreduce(own)
    assert len(taken) == (name in LIKE)
    np.testing.assert_array_equal(ours, theirs, strict=True)
    assert type(ours) is type(theirs)
    assert np.asarray(ours).strides == np.asarray(theirs).strides


def test_the_lowercase_call_keeps_other_operations(fast):
    np.testing.assert_array_equal(fast.allreduce(term(fast.rank), op=np.minimum), term(0))


def completed(comm, request):
    request.Wait()
    return comm


def row_of_grid(comm):
    grid = comm.Create_cart([1, comm.size])
    row = grid.Sub([False, True])
    grid.Free()
    return row


DERIVED = {
    "Clone": lambda comm: comm.Clone(),
    "Idup": lambda comm: completed(*comm.Idup()),
    "Split": lambda comm: comm.Split(key=-comm.rank),
    "Split_type": lambda comm: comm.Split_type(MPI.COMM_TYPE_SHARED),
    "Create": lambda comm: comm.Create(comm.group),
    "Create_group": lambda comm: comm.Create_group(comm.group),
    "Sub": row_of_grid,
    "graph": lambda comm: comm.Create_graph(range(1, comm.size + 1), range(comm.size)),
    "dist_graph": lambda comm: comm.Create_dist_graph_adjacent([], []),
}


@pytest.mark.parametrize("way", DERIVED)
def test_a_derived_communicator_keeps_the_tolerance_and_frees_ours(fresh, world, taken, way):
    child, plain = DERIVED[way](fresh), DERIVED[way](world)
    assert isinstance(child, type(plain))
    assert type(child).__module__ == type(plain).__module__
    assert repr(child).split()[0] == repr(plain).split()[0]
    assert pickle.loads(pickle.dumps(type(child))) is type(child)
    assert type(pickle.loads(pickle.dumps(type(child)()))) is type(child)
    assert isinstance(Intracomm(plain, rtol=1e-3), type(child))
    np.testing.assert_array_equal(child.allreduce(term(child.rank)), total(child))
    assert taken == [1e-4]
    ours = communicators.attached(child)
    MPI.Intracomm(child).Free()
    plain.Free()
    with pytest.raises(ValueError, match="freed"):
        ours.barrier()


def test_one_rank_and_none_need_nothing_of_ours(fast, taken):
    assert fast.Split(MPI.UNDEFINED) == MPI.COMM_NULL
    alone, x = Intracomm(MPI.COMM_SELF), np.empty(N)
    alone.Allreduce(alone.allreduce(term(0)), x)
    assert (x.tolist(), taken) == (term(0).tolist(), [])


def test_copies_keep_the_tolerance(world):
    made = Intracomm(world, rtol=1e-3)
    for one in copy.copy(made), copy.deepcopy(made), pickle.loads(pickle.dumps(made)):
        assert (type(one), one, one._sum_rtol) == (Intracomm, world, 1e-3)


class Own(Intracomm, metaclass=type("Meta", (type,), {})):
    pass


def test_a_subclass_keeps_its_module_and_its_pickles(world, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "Own", Own, raising=False)
    assert Own.__module__ == __name__
    monkeypatch.setattr(Own, "__module__", "__main__")
    made = pickle.loads(pickle.dumps(Own(world, rtol=1e-3)))
    assert (type(made), made, made._sum_rtol) == (Own, world, 1e-3)


def reduced(comm, spelling, x, op):
    if spelling == "lowercase":
        return comm.allreduce(x, {"MAX": np.maximum, "MIN": np.minimum}.get(op, getattr(MPI, op)))
    y = x.copy("K") if spelling == "in place" else np.zeros_like(x)
    given = MPI.IN_PLACE if spelling == "in place" else x
    if spelling == "nonblocking":
        comm.Iallreduce(given, y, getattr(MPI, op)).Wait()
    elif spelling == "keywords":
        comm.Allreduce(recvbuf=[y, x.dtype.char], sendbuf=[x, x.size], op=getattr(MPI, op))
    else:
        comm.Allreduce(given, y, getattr(MPI, op))
    return y


def test_a_sequence_on_one_communicator_gives_the_results_of_mpi4py(fast, world, taken):
    shared, own = np.random.default_rng(0), np.random.default_rng([1, world.rank])
    differences, long_sums = [], 0
    for _ in range(150):
        dtype = shared.choice(list("fdfdFDil"))
        op = shared.choice(["SUM", "SUM", "PROD"] + ([] if dtype in "FD" else ["MAX", "MIN"]))
        shape = [1, N - 1, N, 2 * N + 1, (4, N // 2)][shared.integers(5)]
        spelling = shared.choice(["in place", "apart", "keywords", "lowercase", "nonblocking"])
        x = own.integers(-9, 10, shape).astype(dtype, order=shared.choice(["C", "F"]))
        ours, theirs = (reduced(comm, spelling, x, op) for comm in (fast, world))
        if (ours != theirs).any() or (ours.dtype, ours.strides) != (theirs.dtype, theirs.strides):
            differences.append((spelling, op, dtype, shape))
        long_sums += op == "SUM" and dtype in "fdFD" and x.size >= N and spelling != "nonblocking"
    assert (differences, len(taken)) == ([], long_sums)


def test_sums_between_nodes_are_rounded_but_not_those_of_our_classes(fresh, world, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "100Gbit")
    exact = sum(map(noise, range(world.size)))
    error = np.abs(fresh.allreduce(noise(world.rank)) - exact).max()
    assert 1e-9 < error <= 1e-4 * np.abs(exact).max()
    np.testing.assert_allclose(Intracomm(fresh).allreduce(noise(world.rank)), exact, atol=1e-14)
    with Communicator(fresh) as own:
        result = own.allreduce(noise(world.rank), algorithm="mpi")
    np.testing.assert_allclose(result, exact, atol=1e-14)


def test_invalid_and_unequal_tolerances_are_refused(fresh):
    with pytest.raises(ValueError, match="rtol"):
        Intracomm(fresh, rtol=1)
    with pytest.raises(ConfigError, match=r"options differ.* rtol="):
        Intracomm(fresh, rtol=fresh.rank * 1e-4).allreduce(term(0))


@pytest.mark.parametrize("obstacle", ["no native module", "many communicators"])
def test_all_use_the_library_if_one_rank_must(fresh, monkeypatch, capsys, obstacle):
    monkeypatch.setattr(communicators, "_warned", set())
    if fresh.rank == 1 and obstacle == "no native module":
        monkeypatch.setattr("paropt_hpc.comm.core.native.load", lambda: None)
    elif fresh.rank == 1:
        monkeypatch.setattr(communicators, "MAX_ATTACHED", 0)
    second, x = fresh.Dup(), np.empty(N)
    for one, other in (fresh, second), (second, fresh):
        one.Allreduce(term(one.rank), x)
        np.testing.assert_array_equal([x, other.allreduce(term(one.rank))], 2 * [total(one)])
        assert communicators.attached(one) == obstacle
    second.Free()
    assert capsys.readouterr().err.count("left to the MPI library") == (fresh.rank == 0)


@pytest.mark.parametrize(("variable", "seconds"), [("", 0), ("70", 70)])
def test_only_the_variable_sets_a_deadline(fresh, monkeypatch, variable, seconds):
    monkeypatch.setenv("PAROPT_TIMEOUT", variable)
    fresh.allreduce(term(0))
    assert communicators.attached(fresh).timeout == seconds


def test_open_requests_advance_during_the_first_sum_and_later_ones(fresh):
    for _ in range(2):
        message, request = np.full(1 << 17, fresh.rank), MPI.REQUEST_NULL
        if fresh.rank == 0:
            request = fresh.Irecv(message, 1)
        elif fresh.rank == 1:
            fresh.Ssend(message, 0)
        fresh.Allreduce(MPI.IN_PLACE, term(0))
        request.Wait()
        assert (message == max(1, fresh.rank)).all()


def test_wildcards_and_attributes_see_nothing_of_ours(fresh, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "100Gbit")
    copies = []
    key = MPI.Comm.Create_keyval(copy_fn=lambda *given: copies.append(given))
    fresh.Set_attr(key, "theirs")
    request = fresh.irecv()
    fresh.Allreduce(MPI.IN_PLACE, noise(0))
    fresh.send("theirs", fresh.rank)
    assert (request.wait(), copies) == ("theirs", [])
    MPI.Comm.Free_keyval(key)


def test_threads_sum_on_their_own_communicators(fast):
    def run(comm):
        comm.Allreduce(term(comm.rank), result := np.empty(N))
        comm.Free()
        return result

    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(run, [fast.Dup(), fast.Dup()]))
    np.testing.assert_array_equal(results, 2 * [total(fast)])
