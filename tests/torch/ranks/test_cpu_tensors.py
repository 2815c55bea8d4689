"""`Communicator` and `Replica` take tensors on the CPU."""

import pytest
import torch
from mpi4py import MPI

from paropt_hpc.comm import topology, world
from paropt_hpc.errors import ConfigError
from paropt_hpc.train import Gossip, Replica

pytestmark = pytest.mark.mpi


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
def test_collectives_write_to_tensors(dtype):
    with world() as comm:
        comm.allreduce(own := torch.ones(2, 3, dtype=dtype, requires_grad=True).T)
        comm.allgather(own[:, 0], out := torch.zeros(comm.size, 3, dtype=dtype))
    assert (out == comm.size).all()


def test_gossip_follows_a_parameter_to_new_memory():
    comm, weight = MPI.COMM_WORLD, torch.nn.Parameter(torch.zeros(()))
    graph = topology.complete(comm.size)
    with pytest.raises(ConfigError, match="pass None"):
        Gossip(comm, torch.optim.SGD([weight]), graph)
    replica = Replica(Gossip(comm, None, graph), [weight])
    weight.data = weight.data + comm.rank
    replica.step([weight.grad])
    assert weight.item() == pytest.approx((comm.size - 1) / 2)
