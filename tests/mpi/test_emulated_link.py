"""Over an emulated link ranks behave as if each were alone on its host.

Each rank has a fake clock, which counts how long the link has delayed it.
"""

from contextlib import contextmanager

import numpy as np
import pytest
from fake_clock import link_clock

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.errors import ConfigError, is_on_every_rank

pytestmark = pytest.mark.mpi(min_size=2)

N = 10_000  # floats, which take 4.2 ms on the link
BYTE, LATENCY = 1 / (0.955 * 10e6), 1e-3
TOLERANCE = 2e-4  # a remaining wait that is too short to sleep


@pytest.fixture
def clock(monkeypatch):
    return link_clock(monkeypatch)


@pytest.fixture
def comm(world, clock, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "80Mbit,1ms")
    with Communicator(world) as made:
        yield made


def test_every_rank_is_a_node(comm, report_faults):
    faults = []
    if (comm.shape.nodes, comm.shape.node_size) != (comm.size, 1):
        faults.append(f"shape {comm.shape}")
    if comm.network != "emulated, 80Mbit,1ms":
        faults.append(comm.network)
    with comm.split(0) as part:
        if part.network != comm.network:
            faults.append("a part of the ranks has another network")
    report_faults(faults)


@contextmanager
def takes_at_least(clock, seconds, faults):
    begun = clock.now
    yield
    taken = clock.now - begun
    if not seconds - TOLERANCE <= taken < 1:  # a time of the real clock would be far later
        faults.append(f"took {taken:.4f} s of at least {seconds:.4f}")


@pytest.mark.parametrize("algorithm", ["ring", "mpi", "auto"])
@pytest.mark.parametrize("background", [False, True])
def test_allreduce_takes_the_time_of_the_link(comm, clock, report_faults, algorithm, background):
    faults, size = [], comm.size
    buffer = np.full(N, comm.rank + 1, np.float32)
    with takes_at_least(clock, LATENCY + 2 * (size - 1) / size * 4 * N * BYTE, faults):
        if background:
            comm.iallreduce(buffer, algorithm=algorithm).wait()
        else:
            comm.allreduce(buffer, algorithm=algorithm)
    if (buffer != size * (size + 1) / 2).any():
        faults.append(f"sum {buffer[0]}")
    report_faults(faults)


def test_collectives_take_the_time_of_the_link(comm, clock, report_faults):
    faults, others = [], comm.size - 1
    message = np.full(4 * N, comm.rank, np.uint8)
    with takes_at_least(clock, 4 * N * others * BYTE + LATENCY, faults):
        found = comm.allgather_bytes(message)
    if [part[0] for part in found] != list(range(comm.size)):
        faults.append("messages are wrong")
    with takes_at_least(clock, LATENCY, faults):
        comm.gather_scalars(1.0)
    with takes_at_least(clock, 4 * N * BYTE + LATENCY, faults):
        comm.neighbor_exchange(np.zeros(N, np.float32), topology.ring(comm.size))
    report_faults(faults)


def test_messages_take_the_time_of_the_link(comm, clock, report_faults):
    faults, buffer = [], np.full(N, comm.rank, np.float32)
    if comm.rank == 0:
        with takes_at_least(clock, 4 * N * BYTE + LATENCY, faults):
            comm.send(buffer, 1)
        comm.recv(buffer, 1)
        faults += [] if (buffer == 1).all() else ["a message is wrong"]
    elif comm.rank == 1:
        there = np.empty_like(buffer)
        comm.recv(there, 0)
        with takes_at_least(clock, 4 * N * BYTE + LATENCY, faults):
            comm.send(buffer, 0)
        faults += [] if (there == 0).all() else ["a message is wrong"]
    report_faults(faults)


def test_messages_to_one_rank_share_its_link(comm, clock, report_faults):
    faults, mail = [], Mailbox(comm)
    messages = comm.size - 1 if comm.rank == 0 else 1
    with takes_at_least(clock, messages * 4 * N * BYTE, faults):
        if comm.rank == 0:
            for source in range(1, comm.size):
                mail.receive_bytes(source, 1)
        else:
            mail.send(0, 1, np.zeros(N, np.float32))
            mail.flush()
    report_faults(faults)


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (("1Gbit", ""), "disagree on PAROPT_LINK: '1Gbit' on rank 0, '' on rank 1"),
        (("x", "x"), "x"),
    ],
)
def test_ranks_that_disagree_do_not_start(world, monkeypatch, report_faults, texts, expected):
    monkeypatch.setenv("PAROPT_LINK", texts[world.rank > 0])
    faults = ["no error"]
    try:
        Communicator(world)
    except ConfigError as error:
        faults = [] if is_on_every_rank(error) and expected in str(error) else [str(error)]
    report_faults(faults)
