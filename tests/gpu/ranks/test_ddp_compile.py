"""`torch.compile` around DDP with `compress_gradients`. On a GPU, Inductor replays CUDA graphs."""

import pytest
import torch
from networks import ON_GPU, Regression, made
from replicas import check_training

pytestmark = pytest.mark.usefixtures("nccl_group")


def compiled(model):
    torch.compiler.reset()
    options = {"mode": "reduce-overhead"} if ON_GPU else {"backend": "aot_eager"}
    function = torch.compile(model, **options)

    def forward(*batch):
        torch.compiler.cudagraph_mark_step_begin()
        return function(*batch)

    return forward


@pytest.mark.parametrize("bits", [4, 1])
def test_the_means_are_those_of_the_eager_model(bits):
    check_training(made(Regression), bits, steps=10, dtype=None, wrap=compiled)
