"""Continue the states that releases have saved while their gossip measured its mixing rule.

    mpiexec -n 2 python tests/compat/continue_measurements.py

In ``measurement.tar.xz``, ``NAME/RANK.pickle`` has the parameters and the state of
``Averager(comm, method="gossip")``, between two measurements or amid one. Both the method and plain
mixing must go on from them, to the common optimum.
"""

import pickle
from pathlib import Path

import numpy as np
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

NAMES = "one-sample", "two-samples", "overshoots", "before-the-warning", "after-the-warning"
PLAIN = {"topology": "mesh", "bits": 4, "hierarchical": True, "pairwise_weights": True}


def check(comm, name, options):
    params, state, _ = pickle.loads(Path(name, f"{comm.rank}.pickle").read_bytes())
    gossip = Averager(comm, **options)
    gossip.load_state_dict(state)
    for _ in range(100):
        gradient = params - comm.rank
        if "method" in options:
            gradient = gossip.gradients(gradient, at=params)
        params = gossip(params - gradient / 8)
    assert np.abs(gossip.finish(params) - 0.5).max() < 0.01, name
    assert np.abs(params - 0.5).max() < 0.2, name


if __name__ == "__main__":
    with Communicator(MPI.COMM_WORLD, node_size=1) as nodes:
        for case in NAMES:
            check(nodes, case, PLAIN)
            check(nodes, case, {"method": "gossip"})
