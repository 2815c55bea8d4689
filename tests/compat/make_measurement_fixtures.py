"""Let a release write the states of gossip's measurement, between two of them and amid one.

    mpiexec -n 2 python tests/compat/make_measurement_fixtures.py tests/fixture/releases/COMMIT

In ``measurement.tar.xz``, ``NAME/RANK.pickle`` has the parameters, the state, and how the release
has ended the run. With ``check``, the script continues the states in the working folder.
"""

import hashlib
import logging
import logging.handlers
import pickle
import runpy
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

REPLICA = runpy.run_path(str(Path(__file__).with_name("make_replica_fixtures.py")))
ENTRIES = 4096
LOG = logging.getLogger("paropt_hpc.gossip.unequal_data")


class Case(NamedTuple):
    """A run that is saved after some steps. It measures in the steps 4, 8, 16, and so on."""

    overshoots: bool  # otherwise its nodes pull apart
    saved: int
    steps: int
    decisive: str  # the part of the measurement's state without which it ends differently
    warnings: int = 0  # after it was saved


CASES = {
    "one-sample": Case(True, 2, 7, "result"),
    "two-samples": Case(True, 3, 7, "update"),
    "overshoots": Case(True, 10, 20, "overshoots"),
    "before-the-warning": Case(False, 63, 66, "direction", warnings=1),
    "after-the-warning": Case(False, 66, 130, "pulls apart"),
}


def noise(step, rank):
    """Return a Walsh function: unrelated to those of nearby steps, but small in an archive."""
    number = 1 + (step + 7 * rank) % 15
    return np.resize(np.float32([(-1) ** (number & i).bit_count() for i in range(16)]), ENTRIES)


def update(case, step, rank):
    if case.overshoots:  # each step takes back a part of the last one
        return noise(step + 1, rank) - 0.375 * noise(step, rank)
    return noise(0, rank) + noise(step + 1, rank) / 8


def run(gossip, case, params, steps):
    for step in steps:
        params = gossip(params + update(case, step, gossip.comm.rank))
    return params


def outcome(gossip, case, params):
    """End a run; return a digest of all ranks' parameters, and the number of warnings."""
    LOG.addHandler(said := logging.handlers.BufferingHandler(100))
    params = run(gossip, case, params, range(case.saved, case.steps))
    LOG.removeHandler(said)
    digests = MPI.COMM_WORLD.allgather(hashlib.sha256(params).hexdigest())
    return digests, MPI.COMM_WORLD.allreduce(len(said.buffer))


def stored(comm, name):
    case, gossip = CASES[name], Averager(comm, method="gossip")
    params = run(gossip, case, np.zeros(ENTRIES, np.float32), range(case.saved))
    state = gossip.state_dict()
    ended = outcome(gossip, case, params)
    assert ended[1] == case.warnings, name
    return pickle.dumps((params, state, ended))


def check(comm, name, *, is_whole):
    params, state, ended = pickle.loads(Path(name, f"{comm.rank}.pickle").read_bytes())
    if not is_whole:
        state["options"] = state["options"].replace(f'"{CASES[name].decisive}"', '"lost"')
    gossip = Averager(comm, method="gossip")
    gossip.load_state_dict(state)
    assert (outcome(gossip, CASES[name], params) == ended) == is_whole, (name, is_whole)


if __name__ == "__main__":
    with Communicator(MPI.COMM_WORLD, node_size=1) as nodes:
        if sys.argv[1] == "check":
            for case_name in CASES:
                check(nodes, case_name, is_whole=True)
                check(nodes, case_name, is_whole=False)
        else:
            REPLICA["write"](nodes, Path(sys.argv[1], "measurement.tar.xz"), CASES, stored)
