"""A `Replica` of a whole module, with buffers and frozen parameters."""

import pytest
import torch
from torch import nn

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.train import SGD, AllReduce, Gossip, Replica


@pytest.fixture
def comm():
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD) as made:
        yield made


@pytest.mark.parametrize("gossips", [False, True])
def test_buffers_are_averaged_at_the_end_and_constants_stay(comm, gossips):
    torch.manual_seed(comm.rank)
    model = nn.Sequential(nn.Linear(64, 96), nn.ReLU(), norm := nn.BatchNorm1d(96))
    model[0].bias.requires_grad = False
    mask = torch.tensor([0.1, -torch.inf], dtype=torch.bfloat16)
    model.register_buffer("mask", mask.clone().expand(3, 2))
    model.register_buffer("flags", torch.rand(9) < 0.5)
    gossip = Gossip(comm, SGD(0.1), topology.ring(comm.size), bits=4, overlap=True)
    replica = Replica(gossip if gossips else AllReduce(comm, SGD(0.1)), model)
    for _ in range(3):
        model(torch.randn(8, 64)).square().mean().backward()
        replica.step()
    variances = comm.gather_vectors(norm.running_var.tolist())
    replica.finish()
    assert norm.running_var.numpy() == pytest.approx(variances.mean(0))
    assert (model.mask == mask).all()
    assert (norm.weight < 1).any()
    state = str([one.tolist() for one in model.state_dict().values()])
    assert set(comm.gather_texts(state)) == {state}


def test_a_parameter_list_stays_a_list(comm):
    params = nn.ParameterList([nn.Parameter(torch.zeros(2), requires_grad=False)])
    Replica(AllReduce(comm, SGD(1.0)), params).step([torch.ones(2)])
    assert params[0].tolist() == [-1, -1]
