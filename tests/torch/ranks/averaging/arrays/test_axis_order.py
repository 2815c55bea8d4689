"""Tensors in ``channels_last`` are averaged in that order."""

import pytest
import torch
from mpi4py import MPI
from torch import nn

from paropt_hpc import Averager
from paropt_hpc.averaging import state as states
from paropt_hpc.comm import Communicator

LAST = 0, 2, 3, 1


@pytest.fixture
def comm():
    torch.manual_seed(MPI.COMM_WORLD.rank)
    with Communicator(MPI.COMM_WORLD, node_size=1) as made:
        yield made


def drawn(dtype=torch.float32):
    return torch.randn(40, 24, 3, 3, dtype=dtype).contiguous(memory_format=torch.channels_last)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.cfloat])
def test_the_steps_are_those_of_the_permuted_tensor(comm, dtype):
    average, plain = (Averager(comm, method="quantized") for _ in range(2))
    for step in range(3):
        given = drawn(dtype)
        expected = plain(given.permute(LAST))
        given = given.contiguous() if step == 1 else given
        found = average(given, out=given if step < 2 else None)
        assert torch.equal(found.permute(LAST), expected)
    assert found.stride() == given.stride()


@pytest.mark.parametrize("beside", [torch.ones(3), torch.ones(3).half(), 0.5])
def test_a_result_has_the_layout_of_its_tensor(comm, beside):
    average, given = Averager(comm), [drawn(), torch.randn(7, 5).T, beside]
    for is_missing in comm.rank == 1, False, comm.rank == 0:
        means = average([None if is_missing else given[0], *given[1:]])
        assert [one.stride() for one in means[:2]] == [one.stride() for one in given[:2]]
    expected = MPI.COMM_WORLD.allreduce(given[1]) / comm.size
    torch.testing.assert_close(means[1], expected)


def test_a_missing_gradient_does_not_spoil_the_order(comm):
    model, average = nn.Conv2d(24, 40, 3).to(memory_format=torch.channels_last), Averager(comm)
    torch.manual_seed(0)
    gradient = drawn()
    model.weight.grad = gradient.clone() if comm.rank == 0 else None
    average.gradients(model)
    torch.testing.assert_close(model.weight.grad, gradient / comm.size, check_stride=True)
    assert states.outline(average.state_dict()).orders == {"[0]": LAST}


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_checkpoint_that_fills_in_a_template_keeps_the_order(comm, tmp_path):
    from torch.distributed import checkpoint

    old, new = (Averager(comm, method="quantized", like=drawn()) for _ in range(2))
    old(given := drawn(), out=given)
    checkpoint.save({"average": old}, checkpoint_id=tmp_path, no_dist=True)
    checkpoint.load({"average": new}, checkpoint_id=tmp_path, no_dist=True)
    given = drawn().contiguous()
    assert torch.equal(new(given), old(given))
