"""A step reduces its flags and losses: the cost of a gather would grow with the ranks."""

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import FewBits
from paropt_hpc.train import AllReduce, Config, Replica, Trainer, train

pytestmark = pytest.mark.mpi(min_size=2)

SETTINGS = {
    "dense": {},
    "few bits": {"exchange": {"name": "few-bits"}},
    "checked": {"compress": {"method": "randomk"}, "train": {"skip_nonfinite": True}},
} | {
    name: {"strategy": {"name": name}}
    for name in ("localsgd", "gossip", "async-gossip", "parameter-server")
}


@pytest.fixture
def counted(world):
    """A communicator, and a function that counts its own gathers and those of mpi4py."""
    calls = []

    class Watched(MPI.Intracomm):
        def Iallgather(self, *arguments):
            calls.append(1)
            return super().Iallgather(*arguments)

    def gathers():
        operations = "gather_scalars", "allgather", "allgather_bytes"
        return len(calls) + sum(comm.traffic[name].calls for name in operations)

    with Communicator(Watched(world), check=False) as comm:
        yield comm, gathers


@pytest.mark.medium
@pytest.mark.parametrize("name", SETTINGS)
def test_a_training_gathers_as_often_with_more_steps(counted, name):
    comm, gathers = counted

    def gathers_of(batch):
        own = {"epochs": 1, "batch": batch, "lr": 0.01} | SETTINGS[name].get("train", {})
        values, before = SETTINGS[name] | {"model": {"hidden": [64]}, "train": own}, gathers()
        train(Config.model_validate(values), comm)
        return gathers() - before

    assert gathers_of(720) == gathers_of(120) > 0


@pytest.mark.parametrize(("first", "others"), [(0, 0), (1, 0), (1, 1), (15, 10), (2, 15), (1, 999)])
def test_a_step_returns_the_highest_request(comm, first, others):
    step = Trainer(Config(), comm).step
    assert step._exchange_losses(others if comm.rank else first, 0, 0) == ([], max(first, others))


def test_the_steps_of_a_replica_gather_nothing(counted):
    comm, gathers = counted
    replica = Replica(AllReduce(comm, exchange=FewBits(comm)), [np.zeros(5000, np.float32)])
    before = gathers()
    for _ in range(3):
        replica.step([np.ones(5000, np.float32)])
    assert gathers() == before
