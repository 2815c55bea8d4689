"""Write JSON with each feature's bits on all ranks, and the packets of rank 0's host.

    python -m paropt_hpc.accel collectives.py FILE

The inputs take no BLAS and no library of mathematics, whose results would depend on the processor.
"""

import hashlib
import json
import sys
from functools import partial
from pathlib import Path

import numpy as np
from mpi4py import MPI

from paropt_hpc import Averager, minimize
from paropt_hpc.accel import Intracomm
from paropt_hpc.comm import Communicator

WORLD = MPI.COMM_WORLD
ENTRIES = 1 << 18


def noise(step=0):
    return np.random.default_rng([WORLD.rank, step]).random(ENTRIES, np.float32) - 0.5


def summed(x, **options):
    with Communicator(WORLD) as comm:
        comm.allreduce(x, **options)
        return x


def ring():
    return summed(noise(), algorithm="ring")


def zeros():
    x = noise().reshape(256, -1)
    x[np.arange(256) % 32 != WORLD.rank] = 0
    return summed(x.ravel())


def rtol():
    return summed(noise(), rtol=1e-2)


def accel():
    exact, rounded = noise(), noise()
    WORLD.Allreduce(MPI.IN_PLACE, exact)
    Intracomm(WORLD, rtol=1e-2).Allreduce(MPI.IN_PLACE, rounded)
    assert isinstance(WORLD, Intracomm)
    assert not np.array_equal(exact, rounded)
    return np.concatenate([exact, rounded])


def method(name):
    average, w = Averager(WORLD, method=name), np.ones(ENTRIES // 8, np.float32)
    for step in range(40):
        gradient = w + noise(step)[: w.size]
        if name == "gossip":
            w = average(w - average.gradients(gradient, at=w) / 8)
        else:
            w = w - average(gradient) / 8
    return w


def search():
    def bowl(x):
        return sum((one - 0.3) * (one - 0.3) for one in x.tolist())

    found = minimize(bowl, [(-2, 2)] * 4, evaluations=200, seed=1, polish=False)
    return np.append(found.x, found.fun)


def packets():
    """Return how many this host has sent by verbs, and by TCP."""
    verbs = Path("/sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts")
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return np.array([int(verbs.read_text()), int(values[names.index("OutSegs")])])


FEATURES = {"ring": ring, "zeros": zeros, "rtol": rtol, "accel": accel, "minimize": search}
FEATURES |= {name: partial(method, name) for name in ("quantized", "topk", "gossip")}

with Communicator(WORLD) as everybody:
    leaders = everybody.gather_scalars(min(everybody.node_ranks)).tolist()
found = {}
for name, feature in FEATURES.items():
    before = packets()
    result = feature()
    verbs, tcp = (packets() - before).tolist()
    digests = WORLD.gather(hashlib.sha256(result).hexdigest())
    found[name] = {"digests": digests, "leaders": leaders, "verbs": verbs, "tcp": tcp}
if WORLD.rank == 0:
    Path(sys.argv[1]).write_text(json.dumps(found))
    # Over verbs, MPICH 5 may wait in MPI_Finalize for a rank that has left, even in plain mpi4py.
    WORLD.Abort(0)
WORLD.Barrier()
