"""A timeout names the rank that has stopped, and none runs while the whole job is suspended."""

import re

import pytest
from suite_grids import mostly_slow

pytestmark = [pytest.mark.medium, pytest.mark.launching]

HEAD = """
import os, signal, subprocess, threading, time
import numpy as np
from mpi4py import MPI
from paropt_hpc.comm import Communicator, mailbox, topology
from paropt_hpc.errors import CollectiveTimeout
world = MPI.COMM_WORLD
pids, x = world.allgather(os.getpid()), np.ones(1 << 19)
"""

# The last rank waits inside the call when rank 0 stops it.
FROZEN = """
comm = Communicator(world, timeout=2, node_size={node_size})
world.Barrier()
if world.rank == 0:
    time.sleep(0.4)
    os.kill(pids[-1], signal.SIGSTOP)
    threading.Timer(3.5, os.kill, [pids[-1], signal.SIGCONT]).start()
try:
    for _ in range(5):
        {call}
except CollectiveTimeout as error:
    if world.rank < 3:
        os.write(1, f"[{{world.rank}}] {{error}}\\n".encode())
world.Barrier()
"""


def blamed(output):
    """Return for each rank those that its message presents as the cause."""
    lines = dict(re.findall(r"^\[(\d)\] (.*)", output, re.MULTILINE))
    return [re.findall(r"rank (\d)", lines[rank].partition("missing:")[2]) for rank in "012"]


@pytest.mark.parametrize(
    "call",
    mostly_slow(
        [
            "comm.broadcast(x)",
            "comm.iallreduce(x).wait()",
            "comm.iallreduce(x, algorithm='ring').wait()",
            "comm.neighbor_exchange(x, topology.ring(4))",
            "comm.neighbor_exchange_bytes(x.view('u1'), topology.ring(4))",
        ],
        but=[0],
    ),
)
def test_only_the_frozen_rank_is_named(run_ranks, call):
    done = run_ranks(4, HEAD + FROZEN.format(call=call, node_size=None))
    assert blamed(done.stdout) == [["3"]] * 3, done.stdout + done.stderr


def test_a_healthy_node_blames_nobody(run_ranks):
    done = run_ranks(4, HEAD + FROZEN.format(call="comm.allreduce(x)", node_size=2))
    assert blamed(done.stdout) == [[], [], ["3"]], done.stdout + done.stderr
    assert len(re.findall("waits for rank [23], which may itself be waiting", done.stdout)) == 2


def test_a_message_names_the_cause_behind_its_sender(run_ranks):
    done = run_ranks(4, HEAD + FROZEN.format(call="comm.recv(x, (comm.rank + 1) % 4)", node_size=4))
    assert blamed(done.stdout) == [["3"], ["3"], []], done.stdout + done.stderr
    assert "[2] rank 3 did not send to rank 2 within 2 s; raise" in done.stdout


@pytest.mark.parametrize("backend", ["native", "reference"])
def test_a_suspended_job_continues(run_ranks, backend):
    source = """
def suspend():
    if world.rank == 1:
        both = " ".join(map(str, pids))
        script = f"sleep .1; kill -STOP {both}; sleep 1.8; kill -CONT {both}; sleep .2"
        subprocess.run(script, shell=True, check=True)
class Slow(MPI.Intracomm):
    def Allreduce(self, own, *arguments, **named):
        if own is MPI.IN_PLACE:
            suspend()
        super().Allreduce(own, *arguments, **named)
comm = Communicator(Slow(world), timeout=1.5)
mail = mailbox.Mailbox(comm)
for call in (
    lambda: comm.allreduce(x),
    lambda: comm.iallreduce(x, algorithm="ring").wait(),
    lambda: (comm.isend if comm.rank else comm.irecv)(x, 1 - comm.rank).wait(),
    lambda: (mail.send(0, 0, x), mail.flush()) if comm.rank else mail.receive(1, 0, x),
):
    suspend()
    call()
assert (comm.allreduce(x, algorithm="mpi") == 8).all()
"""
    done = run_ranks(2, HEAD + source, PAROPT_BACKEND=backend)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("call", "text"),
    [
        ("Communicator(parent, timeout=1)", "not made within 10 s; rank 1 has stopped"),
        ("comm.split(0)", "split did not end within 10.0 s; missing: rank 1 (last seen in split"),
    ],
)
def test_a_rank_that_freezes_amid_creation_ends_the_job(run_ranks, call, text):
    source = """
def freezing(method):
    def call(*arguments):
        if world.rank == 1 and "comm" in globals():
            os.kill(os.getpid(), signal.SIGSTOP)
        return method(*arguments)
    return call
class Freezing(MPI.Intracomm):
    Split, Split_type = freezing(MPI.Intracomm.Split), freezing(MPI.Intracomm.Split_type)
comm = Communicator(parent := Freezing(world), timeout=1)
"""
    done = run_ranks(2, HEAD + source + call)
    assert done.returncode != 0
    assert text in done.stderr


UNCAUGHT = """
comm = Communicator(world, timeout=2)
world.Barrier()
if world.rank == 1:
    os.kill(os.getpid(), signal.SIGSTOP)
try:
    comm.allreduce(x)
except CollectiveTimeout as error:
    {reaction}
"""


@pytest.mark.parametrize("reaction", ["raise", "raise RuntimeError('lost') from error"])
def test_a_timeout_ends_the_job_under_plain_python(run_ranks, reaction):
    done = run_ranks(2, HEAD + UNCAUGHT.format(reaction=reaction), aborts=False)
    assert done.returncode
    assert "CollectiveTimeout" in done.stderr
