"""All collectives on any placement of the ranks, by one native call each."""

import sys
from functools import partial

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import all_reduction_faults, counted, movement_faults, placed

from paropt_hpc.comm import Communicator, communicator, topology
from paropt_hpc.comm.core import message_sizes
from paropt_hpc.errors import CollectiveMismatch

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.sanitized]

SIZE = MPI.COMM_WORLD.size
RULES = (lambda r: 0, lambda r: r, lambda r: r // 2, lambda r: r % 2, lambda r: min(r, 1))
LAYOUTS = sorted({tuple(map(rule, range(SIZE))) for rule in RULES})


@pytest.fixture(params=LAYOUTS, ids=lambda layout: "".join(map(str, layout)))
def node(request, world):
    return request.param[world.rank]


def test_reductions(world, report_faults, node):
    with placed(world, node, segment_bytes=2048) as comm:
        report_faults(all_reduction_faults(world, comm, [0, 1, 13, 30_011]))


@pytest.mark.parametrize("options", [{}, {"check": True}, {"backend": "reference"}], ids=str)
def test_movements(world, report_faults, monkeypatch, node, options):
    monkeypatch.setattr(communicator, "duplex_bytes", lambda _: 20_000)
    with placed(world, node, **options) as comm:
        report_faults([text for n in (0, 3, 40_000, 300_001) for text in movement_faults(comm, n)])


def calls_of(comm, n):
    whole, part = np.zeros(n * comm.size, "f4"), np.zeros(n, "f4")
    calls = {
        "allreduce": (whole, MPI.SUM, "auto", whole.copy()),
        "reduce_scatter": (whole, part),
        "allgather": (part, whole),
        "broadcast": (whole, np.int64(1)),
        "alltoall": (whole, whole.copy()),
        "gather": (part, whole),
        "scatter": (whole, part),
        "barrier": (),
        "swap": ([part] * comm.size, np.split(whole, comm.size)),
    }
    return calls | {0: {"send": (part, 1)}, 1: {"recv": (part,)}}.get(comm.rank, {})


def test_a_call_leaves_python_at_once(world, report_faults, node):
    called = set()

    def note(frame, event, _):
        if event == "call" and frame.f_back.f_code.co_name in calls:
            called.add(frame.f_code.co_name)

    with placed(world, node) as comm:
        calls = calls_of(comm, 4)
        for name, arguments in calls.items():
            sys.setprofile(note)
            getattr(comm, name)(*arguments)
            sys.setprofile(None)
        counts = {name: comm.traffic[name].calls for name in calls}
    report_faults(sorted(called - {"look"}))  # a long wait calls that
    assert counts == dict.fromkeys(calls, 1)


@pytest.mark.parametrize("n", [4, 50_000])
def test_traffic_has_all_bytes_whichever_way_a_rank_takes(world, report_faults, node, n):
    faults = []
    with placed(world, node) as comm:
        if comm.rank % 2:
            comm.listen(lambda *_: None)
        for name, arguments in calls_of(comm, n).items():
            sent = counted(partial(getattr(comm, name), *arguments))["sent"]
            faults += [name] * (comm.traffic[name].bytes_sent < sent)
    report_faults(faults)


@pytest.mark.parametrize("dtype", ["f4", "f2"])
def test_a_long_reduce_scatter_sends_half(world, node, dtype):
    whole, part = np.zeros(SIZE << 19, dtype), np.zeros(1 << 19, dtype)
    with placed(world, node) as comm:
        half = world.allreduce(counted(lambda: comm.reduce_scatter(whole, part))["sent"])
        assert 2 * half == world.allreduce(counted(lambda: comm.allreduce(whole))["sent"])


@pytest.mark.parametrize("algorithm", ["auto", "ring", "mpi"])
@pytest.mark.parametrize("options", [{}, {"check": True}, {"backend": "reference"}], ids=str)
def test_allreduce_returns_its_result_also_for_a_spelled_byte_order(world, algorithm, options):
    with placed(world, 0, **options) as comm:
        for kind in "f8", "f2", "c8", "i4" if algorithm == "ring" else "i2":
            dtype = np.dtype(kind).newbyteorder(sys.byteorder)
            assert dtype.byteorder != "="
            buffer, out = np.ones((3, 2), dtype, order="F"), np.zeros((3, 2), dtype)
            assert comm.allreduce(buffer, "sum", algorithm, out) is out
            assert comm.allreduce(out, "sum", algorithm) is out
            comm.iallreduce(out, "sum", algorithm).wait()
            assert (out == SIZE**3).all()


@pytest.mark.mpi(min_size=3)
def test_no_message_of_an_exchange_exceeds_the_duplex_limit(world, monkeypatch):
    monkeypatch.setattr(communicator, "duplex_bytes", lambda _: 4096)
    rows = np.zeros((SIZE, 5000), "f4")
    with placed(world, world.rank) as comm:
        for call in (
            lambda: comm.allreduce(rows, algorithm="ring"),
            lambda: comm.neighbor_exchange(rows, topology.ring(SIZE)),
            lambda: comm.swap(list(rows), list(rows.copy())),
            lambda: comm.allgather_bytes(rows[0].view("u1")),
            lambda: comm.alltoall_bytes(list(rows.view("u1"))),
        ):
            found = counted(call)
            assert found["sent"] <= 4096 * found["messages"]


@pytest.mark.parametrize(
    ("state", "transports", "limit"),
    [
        ("1: DOWN", "", 63 << 10),
        ("4: ACTIVE", "^tcp", 1 << 30),
        ("4: ACTIVE", "tcp,self", 63 << 10),
    ],
)
def test_only_tcp_has_a_duplex_limit(world, monkeypatch, tmp_path, state, transports, limit):
    (port := tmp_path / "infiniband/mlx5_0/ports/1").mkdir(parents=True)
    (port / "state").write_text(state if world.rank else "4: ACTIVE")
    monkeypatch.setattr(message_sizes, "_DEVICES", tmp_path)
    monkeypatch.setattr(message_sizes.native, "is_open_mpi", lambda: True)
    monkeypatch.setenv("OMPI_MCA_btl", transports)
    with placed(fresh := world.Dup(), world.rank) as comm:
        assert comm.transport.options.duplex_bytes == limit
    fresh.Free()


def test_a_long_broadcast_from_two_roots_is_refused_on_all_ranks(world):
    with Communicator(world, check=False) as comm:
        with pytest.raises(CollectiveMismatch, match="broadcast by local rank 1"):
            comm.broadcast(np.zeros(100_000), comm.rank)
        assert not movement_faults(comm, 5)


def test_the_root_of_a_short_broadcast_does_not_wait(world, node):
    with placed(world, node) as comm:
        if comm.rank:
            world.Barrier()
        for _ in range(5):
            comm.broadcast(value := np.full(2, comm.rank))
        if not comm.rank:
            world.Barrier()
        assert not value.any()


def test_a_part_of_the_last_result_can_be_gathered_again(comm):
    for n in 0, 3:
        rows = comm.allgather_bytes(np.full(8, comm.rank, np.uint8))
        assert np.hstack(comm.allgather_bytes(rows[1][1 : 1 + n])).tolist() == [1] * n * SIZE


def test_a_truncated_message_raises_the_exception_of_mpi4py(world):
    with Communicator(world, check=False) as comm:
        if comm.rank == 0:
            comm.send(np.zeros(2), 1)
        elif comm.rank == 1:
            with pytest.raises(MPI.Exception, match=r"(?i)truncate"):
                comm.recv(np.zeros(1), 0)
