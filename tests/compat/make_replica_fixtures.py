"""Let a release write the states of `Replica` that the tests open; on 4 ranks.

    mpiexec -n 4 python tests/compat/make_replica_fixtures.py tests/fixture/releases/COMMIT

In the archive, ``NAME/RANK.pickle`` has the parameters and the state amid a training, and the
parameters with which the release has ended it. With ``check COMMIT``, the script continues the
states in the working folder. The gradients are periodic, so that the archive is small.
"""

import functools
import io
import pickle
import sys
import tarfile
from pathlib import Path

import numpy as np

from paropt_hpc.comm import Communicator, topology, world
from paropt_hpc.compress import TopK
from paropt_hpc.exchange import FewBits
from paropt_hpc.train import (
    SGD,
    Adam,
    AllReduce,
    ChocoGossip,
    Gossip,
    LocalSGD,
    ParameterServer,
    PushSum,
    Replica,
)

SHAPES = [(70, 61), (61,)]  # just enough parameters to be compressed
BEFORE, AFTER = range(7), range(7, 10)
RING = topology.ring(4)
STRATEGIES = {
    "gossip": lambda comm: Gossip(comm, Adam(0.1), topology.one_peer_exponential(4)),
    "gossip-tracking": lambda comm: Gossip(comm, SGD(0.1), RING, tracking=True),
    "gossip-overlap": lambda comm: Gossip(comm, None, RING, overlap=True),
    "gossip-2-bits": lambda comm: Gossip(comm, SGD(0.1), RING, bits=2, plain=True),
    "gossip-4-bits-overlap": lambda comm: Gossip(comm, None, RING, bits=4, overlap=True),
    "push-sum": lambda comm: PushSum(comm, None, topology.star(4)),
    "choco": lambda comm: ChocoGossip(comm, None, RING, TopK(0.25)),
    "local-sgd": lambda comm: LocalSGD(comm, None, period=4),
    "server": lambda comm: ParameterServer(comm, SGD(0.1, momentum=0.9), 2, group=3),
    "two-servers-top-k": lambda comm: ParameterServer(
        comm, Adam(0.1), 2, TopK(0.25), servers=2, group=2
    ),
    "4-bits": lambda comm: AllReduce(comm, SGD(0.1), exchange=FewBits(comm, 4)),
    "2-bits": lambda comm: AllReduce(comm, SGD(0.1), exchange=FewBits(comm, 2)),
}
FROM_4CA5463 = {
    "momentum": lambda comm: Gossip(comm, SGD(0.1), RING, mixing_momentum=0.6, plain=True),
    "momentum-4-bits": lambda comm: Gossip(
        comm, SGD(0.1), RING, bits=4, mixing_momentum=0.6, plain=True
    ),
    "momentum-overlap": lambda comm: Gossip(comm, None, RING, overlap=True, mixing_momentum=0.6),
    "momentum-4-bits-overlap": lambda comm: Gossip(
        comm, None, RING, bits=4, overlap=True, mixing_momentum=0.6
    ),
    "speculating-server": lambda comm: ParameterServer(
        comm, SGD(0.1, momentum=0.9), 4, policy="speculate", clip_norm=20, synchronous_steps=2
    ),
    "4-bits-by-nodes": lambda _: STRATEGIES["4-bits"](two_nodes()),
}


@functools.cache
def two_nodes() -> Communicator:
    from mpi4py import MPI

    return Communicator(MPI.COMM_WORLD, node_size=2)


class Training:
    """A new replica, whose parameters follow another target on each rank and in each step."""

    def __init__(self, comm, name):
        self.strategy = (STRATEGIES | FROM_4CA5463)[name](comm)
        self.params = [np.zeros(shape, np.float32) for shape in SHAPES]
        self.replica = Replica(self.strategy, self.params)

    def train(self, steps):
        """Take some steps; return a copy of the parameters as a vector."""
        for step in steps:
            target = np.arange(1, 14) * (5 * step + self.strategy.comm.rank + 1) % 53 / 26 - 1
            gradients = [one - np.resize(np.float32(target), one.shape) for one in self.params]
            if not isinstance(self.strategy.optimizer, SGD | Adam):
                for one, gradient in zip(self.params, gradients, strict=True):
                    one -= 0.1 * gradient
            if getattr(self.strategy, "works", True):
                self.replica.step(gradients)
            if isinstance(self.strategy, ParameterServer):
                self.replica.flush(gradients)  # so that the order of arrival does not matter
        return np.concatenate(self.params, axis=None)


def stored(comm, name):
    training = Training(comm, name)
    training.train(BEFORE)
    then = {"params": [*map(np.copy, training.params)], "state": training.replica.state_dict()}
    then["end"] = training.train(AFTER)
    training.replica.finish()
    return pickle.dumps(then)


def write(comm, path, names, stored):
    files = {}
    for name in names:
        parts = comm.allgather_bytes(np.frombuffer(stored(comm, name), np.uint8))
        files |= {f"{name}/{rank}.pickle": bytes(part) for rank, part in enumerate(parts)}
    if comm.rank == 0:
        with tarfile.open(path, "w:xz") as archive:
            for name, data in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))


def deviation(comm, name, *, with_state):
    """Continue a training; return its largest difference from the release's, over all ranks."""
    then = pickle.loads(Path(name, f"{comm.rank}.pickle").read_bytes())
    training = Training(comm, name)
    for one, values in zip(training.params, then["params"], strict=True):
        one[...] = values
    if with_state:
        training.replica.load_state_dict(then["state"])
    end = training.train(AFTER)
    training.replica.finish()
    return comm.gather_scalars(np.abs(end - then["end"]).max()).max()


def check_tracking(comm):
    """Gossip that tracks the gradients goes on from a state of plain mixing."""
    then = pickle.loads(Path("gossip-2-bits", f"{comm.rank}.pickle").read_bytes())
    params = then["params"]
    replica = Replica(Gossip(comm, SGD(0.1), RING, bits=2), params)
    replica.load_state_dict(then["state"])
    for _ in range(100):
        replica.step([one - comm.rank for one in params])
    assert all(np.abs(one - (comm.size - 1) / 2).max() < 0.02 for one in params)


def check(comm, commit):
    check_tracking(comm)
    for name in STRATEGIES | ({} if commit == "c152d2b" else FROM_4CA5463):
        # That release took sums in another order, and servers take them as gradients arrive.
        limit = 1e-5 if commit == "c152d2b" or "server" in name else 0
        assert deviation(comm, name, with_state=True) <= limit, name
        assert deviation(comm, name, with_state=False) > 1e-3, name


if __name__ == "__main__":
    with world() as ranks:
        if sys.argv[1] == "check":
            check(ranks, sys.argv[2])
        else:
            write(ranks, Path(sys.argv[1], "replica.tar.xz"), STRATEGIES | FROM_4CA5463, stored)
