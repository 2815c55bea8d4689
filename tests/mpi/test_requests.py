"""Requests start without waiting, cost the same however many are open, and outlive exceptions."""

import gc
import platform
import signal
import sys
import threading
import time
import weakref
from contextlib import contextmanager

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager, _native
from paropt_hpc.comm import Communicator, ReceiveRequest, Request, communicator, topology
from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.gossip import neighbor_exchange
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.comm.network.cost_model import Shape, Table, shape_key
from paropt_hpc.errors import CollectiveMismatch, RankFailed

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.sanitized]

SIZE = MPI.COMM_WORLD.size
WAYS = [{"check": False}, {"check": False, "node_size": 1}, {"check": True}]
WAYS += [{"check": False, "backend": "reference"}]
every_way = pytest.mark.parametrize("options", WAYS, ids=str)
fast_ways = pytest.mark.parametrize("options", WAYS[:2], ids=str)


class Alarm(Exception):
    pass


@contextmanager
def interrupted():
    """Expect that a signal handler raises in the block, once that has waited for a while."""

    def ring(_, frame):
        if frame.f_code.co_name in ("look", "poll", "drive_mpi"):
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise Alarm("time is up")

    before = signal.signal(signal.SIGALRM, ring)
    signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
    with pytest.raises(Alarm):
        yield
    signal.signal(signal.SIGALRM, before)


def in_turn(world, start):
    """Each rank starts when the call of the one before it has returned."""
    if world.rank > 0:
        world.recv(source=world.rank - 1)
    request = start()
    if world.rank < SIZE - 1:
        world.send(None, world.rank + 1)
    return request


@fast_ways
@pytest.mark.parametrize(
    ("dtype", "op"), [("f8", "min"), ("?", MPI.LAND), ("i1", "prod"), ("u2", "or"), ("c8", "prod")]
)
@pytest.mark.parametrize("order", "CF")
def test_the_first_iallreduce_waits_for_nobody(world, options, dtype, op, order):
    with Communicator(world, timeout=10, **options) as comm:
        votes = np.ones((2, 3), dtype, order)
        in_turn(world, lambda: comm.iallreduce(votes, op)).wait()
    assert (votes == 1).all()


@pytest.mark.parametrize("order", "CF")
def test_a_table_that_prefers_the_library_does_not_block(world, monkeypatch, order):
    table = Table({shape_key(Shape(SIZE, 1, SIZE, 1, True)): [(1 << 40, "mpi")]}, {})
    monkeypatch.setattr(communicator, "agreed_table", lambda _: table)
    with Communicator(world, timeout=10, check=False) as comm:
        assert comm.choice.choose("auto", 48) == "mpi"
        ones = np.ones((2, 3), order=order)
        in_turn(world, lambda: comm.iallreduce(ones)).wait()
    assert (ones == SIZE).all()


@fast_ways
def test_a_blocking_call_overtakes(world, options):
    with Communicator(world, timeout=10, **options) as comm:
        ones, twos = np.ones(5), np.full(5, 2.0)
        request = comm.iallreduce(ones) if comm.rank == 0 else None
        comm.allreduce(twos)
        (request or comm.iallreduce(ones)).wait()
    assert (ones[0], twos[0]) == (SIZE, 2 * SIZE)


@every_way
def test_posting_does_not_grow_with_the_open_requests(world, options):
    def calls_of_the_last(count):
        rows, calls = np.zeros((count, 1)), []
        requests = [comm.irecv(row, (comm.rank - 1) % SIZE) for row in rows[:-1]]
        gc.disable()
        sys.setprofile(lambda *_: calls.append(1))
        requests.append(comm.irecv(rows[-1], (comm.rank - 1) % SIZE))
        sys.setprofile(None)
        gc.enable()
        world.Barrier()
        requests += [comm.isend(np.full(1, 1.0 * i), (comm.rank + 1) % SIZE) for i in range(count)]
        for request in requests:
            request.wait()
        assert rows[:, 0].tolist() == list(range(count))
        assert isinstance(requests[0], ReceiveRequest)
        assert isinstance(requests[-1], Request)
        return len(calls)

    with Communicator(world, **options) as comm:
        assert calls_of_the_last(10) >= calls_of_the_last(300)


@every_way
def test_a_dropped_request_keeps_its_buffer_until_the_end(world, options):
    with Communicator(world, **options) as comm:
        right, left, small = (comm.rank + 1) % SIZE, (comm.rank - 1) % SIZE, np.zeros(1)
        kept = weakref.ref(sent := np.full(300_000, 7.0))
        comm.isend(sent, right)
        del sent
        was_kept = kept() is not None
        world.Barrier()
        comm.recv(arrived := np.zeros(300_000), left)
        for _ in range(3):
            world.Barrier()
            comm.isend(np.zeros(1), right)
            comm.recv(small, left)
        is_kept = kept() is not None
    assert (was_kept, is_kept, arrived.min()) == (True, False, 7)


def test_two_threads_wait_for_one_request(world):
    with Communicator(world, check=False) as comm:
        ones, arrived = np.ones(200_000), np.zeros(200_000)
        sent = comm.isend(np.ones(200_000), (comm.rank + 1) % SIZE)
        for request in comm.iallreduce(ones), comm.irecv(arrived), sent:
            (other := threading.Thread(target=request.wait)).start()
            request.wait()
            other.join()
    assert (ones.min(), ones.max(), arrived.min()) == (SIZE, SIZE, 1)


CALLS = {
    "allreduce": lambda comm, x: comm.allreduce(x),
    "library": lambda comm, x: comm.allreduce(x, algorithm="mpi"),
    "gossip": lambda comm, x: comm.neighbor_exchange(x, topology.complete(SIZE)),
    "bytes": lambda comm, x: comm.allgather_bytes(x.view("u1")),
    "scalars": lambda comm, x: comm.gather_scalars(x[0]),
    "swap": lambda comm, x: comm.swap([x] * SIZE, list(np.zeros((SIZE, 4)))),
    "send": lambda comm, x: comm.send(np.tile(x, 100_000), 1, tag=1),
}


@every_way
@pytest.mark.parametrize("call", CALLS)
def test_no_call_follows_an_interrupted_collective(world, options, call):
    comm = Communicator(world, timeout=20, **options)
    if comm.rank == 0:
        with interrupted():
            CALLS[call](comm, np.ones(4))
        with pytest.raises(RuntimeError, match="has failed; make a new one"):
            CALLS[call](comm, np.full(4, 2.0))
    else:
        with pytest.raises(RankFailed, match=r"rank 0 .* Alarm: time is up"):
            comm.recv(np.zeros(1), 0)
    comm.free()


def test_no_step_follows_an_exception_between_two_collectives(world, monkeypatch):
    monkeypatch.setattr("paropt_hpc.comm.rank_errors._PATIENCE", 0.05)
    comm = Communicator(world, timeout=20)
    average = Averager(comm, bits=4)
    average(gradient := np.ones(100_000, "f4"))

    step = average._method.mean.average_into

    def step_then_raise(*vectors):
        step(*vectors)
        raise Alarm

    if comm.rank == 0:
        monkeypatch.setattr(average._method.mean, "average_into", step_then_raise)
    with pytest.raises(RankFailed if comm.rank else Alarm):
        average(average(gradient))
    with pytest.raises(RuntimeError, match="has failed"):
        average(gradient)
    comm.free()


@pytest.mark.mpi(min_size=3)
def test_a_mismatch_in_one_node_ends_the_others(world):
    comm = Communicator(world, node_size=2, check=False, timeout=20)
    with pytest.raises((CollectiveMismatch, RankFailed), match="the ranks disagree"):
        comm.allreduce(np.ones(4 + (comm.rank == 1)), algorithm="hierarchical")
    with pytest.raises(RuntimeError, match="has failed"):
        comm.allreduce(np.ones(4))
    comm.free()


@fast_ways
def test_an_iallreduce_goes_on_after_an_interrupted_wait(world, options):
    """The other ranks need the work of rank 0, which its thread must take back."""
    with Communicator(world, timeout=20, **options) as comm:
        ones = np.ones(400_000)
        if comm.rank == 0:
            request = comm.iallreduce(ones)
            with interrupted():
                request.wait()
        world.Barrier()
        if comm.rank > 0:
            (request := comm.iallreduce(ones)).wait()
        world.Barrier()
        request.wait()
    assert (ones == SIZE).all()


@every_way
def test_an_interrupted_receive_loses_no_message(world, options):
    with Communicator(world, timeout=20, **options) as comm:
        arrived = np.zeros((2, 1))
        if comm.rank == 0:
            request = comm.irecv(arrived[0], 1)
            with interrupted():
                request.wait()
            with interrupted():
                comm.recv(np.zeros(1), 1)
        world.Barrier()
        for value in (1.0, 2.0) if comm.rank == 1 else ():
            comm.send(np.array([value]), 0)
        if comm.rank == 0:
            request.wait()
            comm.recv(arrived[1], 1)
    assert world.rank or arrived.tolist() == [[1], [2]]


@every_way
@pytest.mark.parametrize("n", [100, 300_000])
def test_received_messages_can_be_passed_on(world, options, n):
    with Communicator(world, **options) as comm:
        ring, left, mail = topology.ring(SIZE), (comm.rank - 1) % SIZE, Mailbox(comm)
        hops = [
            lambda x: comm.allgather_bytes(x)[left],
            lambda x: comm.allgather_bytes(x, np.full(SIZE, n))[left],
            lambda x: comm.alltoall_bytes([x] * SIZE)[left],
            lambda x: {r: got for r, _, got in comm.neighbor_exchange_bytes(x, ring)}[left],
            lambda x: mail.send((comm.rank + 1) % SIZE, 0, x) or mail.receive_bytes(left, 0),
        ]
        payload, senders = np.full(n, comm.rank, np.uint8), []
        for hop in np.repeat(hops, 3):
            senders.append({(payload := hop(payload)).min(), payload.max()})
        mail.flush()
    assert senders == [{(left - hop) % SIZE} for hop in range(len(senders))]


def test_messages_reuse_their_memory(world):
    with Communicator(world) as comm:
        places = {comm.allgather_bytes(np.zeros(1000, "u1"))[0].ctypes.data for _ in range(9)}
        kept = [comm.allgather_bytes(np.full(1000, turn, "u1"))[0] for turn in range(9)]
    assert len(places) == 1
    assert [message[0] for message in kept] == list(range(9))


def test_patience_holds_for_an_iallreduce(world):
    with Communicator(world, check=False, timeout=0.02) as comm:
        with comm.patience(60):
            time.sleep(0.1 * (comm.rank == 1))
            comm.iallreduce(ones := np.ones(1)).wait()
        comm.timeout = 60
    assert ones == SIZE


@fast_ways
@pytest.mark.parametrize("kind", ["isend", "iallreduce"])
def test_any_later_call_frees_all_dropped_requests_that_have_ended(world, options, kind):
    with Communicator(world, **options) as comm:
        arrays = [np.ones(100_000) for _ in range(7)]
        kept = list(map(weakref.ref, arrays))
        while arrays:
            if kind == "isend":
                comm.isend(arrays.pop(), (comm.rank + 1) % SIZE)
            else:
                comm.iallreduce(arrays.pop())
        for _ in kept if kind == "isend" else ():
            comm.recv(np.empty(100_000), (comm.rank - 1) % SIZE)
        comm.iallreduce(np.ones(1)).wait()
        for _ in range(3):  # a sender learns of the end a little after its receiver
            comm.barrier()
        alive = [one for one in kept if one() is not None]
    assert not alive


@pytest.mark.parametrize("bits", [None, 4])
def test_dropped_gossip_with_overlap_frees_its_copies(world, monkeypatch, bits):
    made, x = [], np.ones(3000, np.float32)
    begin = neighbor_exchange.OpenTransfer.__init__

    def record(transfer, *arguments):
        made.append(weakref.ref(transfer))
        begin(transfer, *arguments)

    monkeypatch.setattr(neighbor_exchange.OpenTransfer, "__init__", record)
    with Communicator(world, check=False) as comm:
        for _ in range(5):
            Averager(comm, topology="ring", bits=bits, overlap=True)(x, out=x)
            comm.barrier()
        freed = poll(lambda: all(one() is None for one in made[:-2]), 10, gc.collect)
    assert len(made) >= 5
    assert freed


@fast_ways
@pytest.mark.parametrize("n", [3, 200_000])
def test_polls_alone_complete_a_collective(world, options, n):
    """The thread that polls sums some of it, and not only the progress thread."""
    with Communicator(world, **options) as comm:
        before = native.load().counts()[-1]
        for _ in range(10):
            request = comm.iallreduce(ones := np.ones(n))
            while not request.done():
                pass
            assert (ones == SIZE).all()
        touched = native.load().counts()[-1] - before
    assert world.allreduce(touched) > 0


@fast_ways
def test_a_poll_waits_for_no_late_rank_and_the_thread_goes_on_after_it(world, options):
    with Communicator(world, timeout=30, **options) as comm:
        ones, early = np.ones(200_000), []
        if comm.rank == 0:
            request = comm.iallreduce(ones)
            early = [request.done() for _ in range(200)]
        world.Barrier()
        if comm.rank > 0:
            comm.iallreduce(ones).wait()
        world.Barrier()  # the others arrive only if rank 0's thread has taken over
        if comm.rank == 0:
            request.wait()
    assert not any(early)
    assert (ones == SIZE).all()


@pytest.mark.parametrize(("options", "link"), [*((way, "") for way in WAYS[:3]), ({}, "10Gbit")])
@pytest.mark.parametrize("flushes", [True, False])
def test_a_request_has_the_float_mode_of_its_start(world, monkeypatch, options, link, flushes):
    monkeypatch.setenv("PAROPT_LINK", link)
    usual, tiny = _native.float_mode(), np.full(8, 1e-40, np.float32)
    flushing = usual | (0x8040 if platform.machine() == "x86_64" else 1 << 24)
    first, second = (usual, flushing) if flushes else (flushing, usual)
    with Communicator(world, **options) as comm:
        try:
            _native.set_float_mode(first)
            comm.iallreduce(np.ones(1)).wait()  # the threads start
            _native.set_float_mode(second)
            request = comm.iallreduce(tiny)
            _native.set_float_mode(first)
            time.sleep(0.02 * comm.rank)  # rank 0 sums itself, and the others by their threads
            request.wait()
            afterwards = _native.float_mode()
        finally:
            _native.set_float_mode(usual)
    assert (tiny == 0).all() == flushes
    assert afterwards >> 6 == first >> 6  # without the flags of exceptions
