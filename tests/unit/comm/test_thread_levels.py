"""Below MPI_THREAD_MULTIPLE everything works, with background reductions in the foreground."""

import os
import re

import pytest

pytestmark = pytest.mark.launching

SOURCE = """
import numpy as np
from mpi4py import MPI
from paropt_hpc import comm
from paropt_hpc.comm import topology
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import message

LEVELS = ["SINGLE", "FUNNELED", "SERIALIZED", "MULTIPLE"]
level = [getattr(MPI, f"THREAD_{name}") for name in LEVELS].index(MPI.Query_thread())
with comm.Communicator(MPI.COMM_WORLD) as ranks:
    for algorithm in ("auto", "shared", "hierarchical", "ring", "recursive_doubling", "mpi"):
        for n in (3, 1000, 300_000):
            values = np.full(n, ranks.rank + 1, np.float32)
            ranks.allreduce(values, "sum", algorithm)
            assert (values == 3).all(), (algorithm, n)
            values[:] = ranks.rank + 1
            requests = [ranks.iallreduce(v, "sum", algorithm) for v in (values[:1], values[1:])]
            if level < 3 and algorithm not in ("auto", "shared"):
                assert all(request.done() for request in requests), algorithm
            for request in requests:
                request.wait()
            assert (values == 3).all(), ("start", algorithm, n)
    shared = ranks.empty(100_000)
    shared[:] = ranks.rank + 1
    ranks.allreduce(shared, "sum")
    assert (shared == 3).all()
    ranks.neighbor_exchange(values, topology.ring(2))
    dense = np.empty(10, np.float32)
    encoded = message.encode(np.array([ranks.rank], np.uint32), np.ones(1, np.float32), 10)
    sparse_allreduce(ranks, encoded, dense)
    assert dense.tolist() == [1, 1] + 8 * [0]
    print(f"rank {ranks.rank} done at {LEVELS[level]}", flush=True)
"""


@pytest.mark.medium
@pytest.mark.parametrize("level", ["single", "funneled", "serialized", "multiple"])
def test_every_collective_at_every_thread_level(run_ranks, level):
    done = run_ranks(2, SOURCE, MPI4PY_RC_THREAD_LEVEL=level)
    assert done.returncode == 0, done.stdout + done.stderr
    # A library may provide a higher level than requested, but no lower one.
    names = ["SINGLE", "FUNNELED", "SERIALIZED", "MULTIPLE"]
    reached = re.findall("done at (" + "|".join(names) + ")", done.stdout)
    assert len(reached) == 2
    assert all(names.index(name) >= names.index(level.upper()) for name in reached)


@pytest.mark.medium
def test_threads_make_communicators_at_once(run_ranks):
    source = """
from concurrent.futures import ThreadPoolExecutor
from mpi4py import MPI
from paropt_hpc.comm import Communicator
def count(parent):
    with Communicator(parent) as comm, comm.split(0) as part:
        return part.gather_scalars(1).sum() + comm.empty(1)[0]
parents = [MPI.COMM_WORLD.Dup() for _ in range(3)]
with ThreadPoolExecutor(3) as pool:
    for _ in range(15):
        assert list(pool.map(count, parents)) == [2, 2, 2]
"""
    done = run_ranks(2, source)
    assert done.returncode == 0, done.stderr


@pytest.mark.medium
@pytest.mark.parametrize("level", ["funneled", "multiple"])
def test_a_wait_moves_the_messages_of_mpi4py(run_ranks, level):
    source = """
import time
import numpy as np
from mpi4py import MPI
from paropt_hpc.comm import Communicator
world, long = MPI.COMM_WORLD, np.zeros(1 << 26, np.uint8)
with Communicator(world, timeout=10) as comm:
    for pause in 0, 0.05:  # after it, the thread has begun
        sent = world.Recv(long, 0) if world.rank else world.Isend(long, 1)
        request = comm.iallreduce(np.ones(1))
        time.sleep(pause)
        request.wait()
        sent and sent.Wait()
"""
    in_fragments = {"MPIR_CVAR_CH4_CMA_ENABLE": "0", "OMPI_MCA_smsc": "^cma"}
    done = run_ranks(2, source, MPI4PY_RC_THREAD_LEVEL=level, **in_fragments)
    assert done.returncode == 0, done.stderr


@pytest.mark.medium
def test_the_progress_thread_holds_up_no_child_and_serves_an_exit_handler(run_ranks):
    source = """
import atexit, os, time
def last():
    time.sleep(0.2 * comm.rank)
    comm.iallreduce(ones).wait()
    print(f"sum {ones[0]}")
atexit.register(last)
import gc
import numpy as np
from paropt_hpc.comm import world
comm, ones = world(), np.ones(1)
comm.iallreduce(ones).wait()
if os.fork() == 0:
    del comm
    gc.collect()
    os._exit(0)
assert os.wait()[1] == 0
"""
    done = run_ranks(2, source)
    assert done.stdout.count("sum 4.0") == 2, done.stderr


@pytest.mark.medium
def test_below_multiple_only_the_polls_of_the_main_thread_move_messages(run_ranks):
    source = """
import threading, time
import numpy as np
from mpi4py import MPI
from paropt_hpc.comm import Communicator

def poll(seconds):
    deadline = time.monotonic() + seconds
    while not request.done() and time.monotonic() < deadline:
        time.sleep(0.001)
    ended.append(request.done())

with Communicator(MPI.COMM_WORLD, timeout=30, check=False) as comm:
    long, ended = np.ones(1_000_000), []
    message = comm.irecv(long, 1) if comm.rank == 0 else None
    MPI.COMM_WORLD.Barrier()
    if comm.rank == 1:
        time.sleep(0.3)
        comm.send(long, 0)  # it ends only if rank 0 calls MPI
    request = comm.iallreduce(np.ones(1))
    if comm.rank == 0:
        (other := threading.Thread(target=poll, args=(1,))).start()
        other.join()
        poll(20)
        assert ended == [False, True], ended
        message.wait()
    request.wait()
"""
    done = run_ranks(2, source, MPI4PY_RC_THREAD_LEVEL="funneled")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.medium
def test_without_a_thread_dropped_gossip_is_freed_by_the_next(run_ranks):
    source = """
import numpy as np
from mpi4py import MPI
from paropt_hpc import Averager
from paropt_hpc.comm.gossip import neighbor_exchange as _neighbor_transfer

for _ in range(10):
    Averager(MPI.COMM_WORLD, topology="ring", bits=4, overlap=True)(np.ones(5000, "f4"))
assert len(_neighbor_transfer._open) <= 2
"""
    done = run_ranks(2, source, MPI4PY_RC_THREAD_LEVEL="funneled")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.medium
@pytest.mark.parametrize("call", ["comm.iallreduce(np.ones(1))", "endpoint.has_open_messages()"])
def test_no_call_deadlocks_with_an_operation_of_python_on_the_progress_thread(run_ranks, call):
    source = f"""
import faulthandler, threading, time
import numpy as np
from mpi4py import MPI
from paropt_hpc.comm import Communicator

faulthandler.dump_traceback_later(30, exit=True)
world, running = MPI.COMM_WORLD, threading.Event()

def slow_sum(theirs, ours, _):
    running.set()
    time.sleep(0.3)
    np.frombuffer(ours)[:] += np.frombuffer(theirs)

op, total = MPI.Op.Create(slow_sum, commute=True), np.ones(2)
with Communicator(world, check=False) as comm:
    endpoint = comm.transport.endpoint
    if comm.rank == 0:
        pending = comm.iallreduce(np.ones(1))  # its thread calls MPI, and so runs the operation
        comm.isend(np.ones(1_000_000), 1)
        own = world.Iallreduce(MPI.IN_PLACE, total, op)
        running.wait(2)
        {call}
        own.Wait(), pending.wait()
    else:
        time.sleep(0.3)
        world.Iallreduce(MPI.IN_PLACE, total, op).Wait()
        comm.iallreduce(np.ones(1)).wait()
        {call}
        comm.recv(np.empty(1_000_000), 0)
assert (total == 2).all()
"""
    done = run_ranks(2, source)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.medium
@pytest.mark.skipif(
    len(os.sched_getaffinity(0)) < 2,
    reason="expected: a rank does not have a core for every thread here",
)
def test_progress_threads_leave_the_core_to_which_openmp_pins_the_main_thread(run_ranks):
    source = f"""
import os, time
os.sched_setaffinity(0, cores := {os.sched_getaffinity(0)})  # whatever the launcher has chosen
import numpy as np
from mpi4py import MPI
from paropt_hpc import _native
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import polling_thread

with Communicator(MPI.COMM_WORLD, check=False) as comm:
    before = set(os.listdir("/proc/self/task"))
    comm.iallreduce(np.ones(1)).wait()
    polling_thread().start(time.time).result()
    time.sleep(0.3)
    masks = [os.sched_getaffinity(int(one)) for one in set(os.listdir("/proc/self/task")) - before]
    assert len(os.sched_getaffinity(0)) == 1
    assert masks == [cores, cores], masks
"""
    done = run_ranks(2, source, OMP_PROC_BIND="close", OMP_PLACES="threads", OMP_NUM_THREADS="2")
    assert done.returncode == 0, done.stdout + done.stderr
