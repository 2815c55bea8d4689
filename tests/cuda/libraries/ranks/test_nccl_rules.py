"""The stand-in for NCCL, through CuPy's binding: it moves data, and refuses what NCCL forbids."""

import contextlib

import cupy
import numpy as np
import pytest
from cupy.cuda import nccl

pytestmark = pytest.mark.mpi(min_size=2)


def joined(world):
    return nccl.NcclCommunicator(world.size, world.bcast(nccl.get_unique_id()), world.rank)


@contextlib.contextmanager
def group():
    nccl.groupStart()
    yield
    nccl.groupEnd()


class Ring:
    """Sends to the next rank and receives from the previous one, by an open connection."""

    def __init__(self, world):
        self.comm = joined(world)
        self.next, self.previous = (world.rank + 1) % world.size, (world.rank - 1) % world.size
        self.own, self.got = (cupy.asarray(np.full(4, x, "f4")) for x in (world.rank, -1))
        with group():
            self.send(1)
            self.receive(1)
        self.got.get()

    def send(self, count=4, kind=nccl.NCCL_FLOAT32, stream=0):
        self.comm.send(self.own.data.ptr, count, kind, self.next, stream)

    def receive(self, count=4):
        self.comm.recv(self.got.data.ptr, count, nccl.NCCL_FLOAT32, self.previous, 0)


@pytest.fixture
def ring(world):
    yield (made := Ring(world))
    world.Barrier()
    made.comm.abort()


@pytest.fixture
def impatient(ring, runtime, world, monkeypatch):
    world.Barrier()
    monkeypatch.setenv("EMULATED_NCCL_TIMEOUT", "0")
    yield
    runtime.recover()


def test_nothing_is_enqueued_before_the_group_ends(ring):
    with group():
        ring.send()
        ring.receive()
        assert ring.got.get()[-1] == -1
    assert ring.got.tolist() == [ring.previous] * 4


def test_a_gpu_sends_while_its_host_waits_in_mpi(ring, world):
    with group():
        ring.send()
        ring.receive()
    assert world.bcast(ring.got.tolist() if world.rank == 1 else None, root=1) == [0] * 4


def test_collectives(ring, world):
    own, got, rows = ring.own.data.ptr, ring.got.data.ptr, cupy.empty(world.size, "f4")
    ring.comm.allGather(own, rows.data.ptr, 1, nccl.NCCL_FLOAT32, 0)
    ring.comm.broadcast(own, got, 4, nccl.NCCL_FLOAT32, 1, 0)
    ring.comm.allReduce(own, own, 4, nccl.NCCL_FLOAT32, nccl.NCCL_SUM, 0)
    assert rows.tolist() == list(range(world.size))
    assert (ring.got.tolist(), ring.own.tolist()) == ([1] * 4, [sum(range(world.size))] * 4)


def test_an_average_multiplies_by_a_rounded_factor(ring, world):
    terms = np.arange(100, dtype="f4")
    own = cupy.asarray(terms * (world.rank == 0))
    ring.comm.allReduce(own.data.ptr, own.data.ptr, own.size, nccl.NCCL_FLOAT32, 4, 0)
    assert own.tolist() == (terms * np.float32(1 / world.size)).tolist()


def test_an_abort_waits_for_other_work(ring, runtime):
    ring.own.copy()
    assert runtime.pending()
    ring.comm.abort()
    assert not runtime.pending()


@pytest.mark.parametrize("other", [{"count": 3}, {"kind": nccl.NCCL_INT32}], ids=["count", "type"])
def test_both_sides_must_agree(ring, runtime, other, capfd):
    with group():
        ring.send(**other)
        ring.receive()
    runtime.recover()
    assert "meets message of" in capfd.readouterr().err
    with pytest.raises(nccl.NcclError):
        ring.comm.check_async_error()


def test_a_cycle_of_sends_outside_a_group_hangs(ring, impatient, capfd):
    ring.send()
    with pytest.raises(RuntimeError, match="LaunchFailure"):
        ring.receive(), ring.got.get()
    assert "hangs" in capfd.readouterr().err


@pytest.mark.usefixtures("a_gpu_for_each_rank")
def test_a_first_call_and_destroy_wait_for_the_peers(ring, impatient, world):
    if world.rank == 0:
        own = ring.own.data.ptr
        with pytest.raises(nccl.NcclError, match="invalid usage"):
            ring.comm.broadcast(own, own, 1, nccl.NCCL_FLOAT32, 0, 0)
        ring.comm.destroy()
        with pytest.raises(RuntimeError, match="LaunchFailure"):
            ring.own.get()


@pytest.mark.parametrize("implicit", [False, True])
def test_two_communicators_need_an_order(ring, implicit, world, runtime, monkeypatch, capfd):
    monkeypatch.setenv("NCCL_LAUNCH_ORDER_IMPLICIT", str(int(implicit)))
    other, streams = Ring(world), [cupy.cuda.Stream(non_blocking=True) for _ in range(2)]
    for one, stream in zip((ring, other), streams, strict=True):
        own = one.own.data.ptr
        one.comm.broadcast(own, own, 1, nccl.NCCL_FLOAT32, 0, stream.ptr)
    with contextlib.nullcontext() if implicit else pytest.raises(RuntimeError):
        streams[1].synchronize()
    world.Barrier()
    other.comm.abort()
    runtime.recover()
    assert ("not in order with another communicator" in capfd.readouterr().err) != implicit


@pytest.mark.usefixtures("a_gpu_for_each_rank")
def test_buffer_and_stream_must_be_on_the_gpu_of_the_rank(ring, runtime):
    with cupy.cuda.Device(ring.next):
        foreign, stream = cupy.empty(4, "f4"), cupy.cuda.Stream()
    with pytest.raises(nccl.NcclError, match="invalid argument"):
        ring.send(stream=stream.ptr)
    for address in foreign.data.ptr, np.zeros(4).ctypes.data:
        with pytest.raises(nccl.NcclError, match="invalid argument"):
            ring.comm.send(address, 4, nccl.NCCL_FLOAT32, ring.next, 0)


@pytest.mark.usefixtures("a_gpu_for_each_rank")
def test_ranks_cannot_share_a_gpu(world):
    with cupy.cuda.Device(0), pytest.raises(nccl.NcclError, match="invalid usage"):
        joined(world)
