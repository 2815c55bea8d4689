"""The buffers of a PyTorch module."""

import torch
from mpi4py import MPI

from paropt_hpc.averaging import module_state
from paropt_hpc.comm import Communicator


def test_floats_are_averaged_and_the_rest_is_that_of_rank_0():
    with Communicator(MPI.COMM_WORLD) as comm:
        floats, counts = torch.tensor([2.0 * comm.rank, -torch.inf]), torch.tensor(comm.rank + 3)
        module_state.average(comm, [floats, counts], True)
        assert (floats.tolist(), counts.item()) == ([comm.size - 1, -torch.inf], 3)


def test_a_list_of_parameters_is_no_module():
    assert module_state.is_module(torch.nn.Sequential(torch.nn.Linear(1, 1)))
    assert not module_state.is_module(torch.nn.ParameterList([torch.ones(1)]))
