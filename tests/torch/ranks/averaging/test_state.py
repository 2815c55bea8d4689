"""The state of an `Averager` of tensors survives pickle, also that of an earlier release."""

import pickle

import pytest
import torch
from torch.utils._pytree import tree_map_only

from paropt_hpc import Averager


def pair(**options):
    """Return an `Averager` that has taken a step, a new one, and a gradient."""
    from mpi4py import MPI

    torch.manual_seed(MPI.COMM_WORLD.rank)
    gradient = torch.randn(80, 80)
    old, new = (Averager(MPI.COMM_WORLD, **options, like=gradient) for _ in range(2))
    old(gradient)
    return old, new, gradient


@pytest.mark.parametrize(
    "options",
    [
        *({"bits": bits} for bits in (1, 2, 4)),
        {"density": 0.04, "bits": 2},
        {"topology": "ring", "bits": 4},
    ],
    ids=str,
)
def test_a_pickled_state_resumes_bitwise(options):
    old, new, gradient = pair(**options)
    new.load_state_dict(pickle.loads(pickle.dumps(old.state_dict())))
    assert torch.equal(new(gradient), old(gradient))


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("fills_in", [False, True])
def test_a_state_with_unsigned_tensors_resumes_bitwise(fills_in, tmp_path):
    from torch.distributed import checkpoint

    def as_in_0_9_0(tensor):
        return tensor.view(torch.uint16) if tensor.dtype == torch.int16 else tensor

    old, new, gradient = pair(bits=2)  # its residual sets the highest bit
    state = tree_map_only(torch.Tensor, as_in_0_9_0, old.state_dict())
    if fills_in:
        checkpoint.save({"average": state}, checkpoint_id=tmp_path, no_dist=True)
        checkpoint.load({"average": new}, checkpoint_id=tmp_path, no_dist=True)
    else:
        new.load_state_dict(state)
    new.load_state_dict(pickle.loads(pickle.dumps(new.state_dict())))
    assert torch.equal(new(gradient), old(gradient))
