"""What the preludes of pages about distributed training share."""

import torch
import torch.distributed as dist


def network():
    """Return a model that is large enough to be compressed."""
    return torch.nn.Sequential(*(torch.nn.Linear(96, 96) for _ in range(3)))


def step(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(4, 96) + dist.get_rank()).square().mean().backward()
    optimizer.step()


def assert_two_equal_ranks(tensors):
    sums = [None] * dist.get_world_size()
    dist.all_gather_object(sums, sum(one.double().square().sum().item() for one in tensors))
    assert len(sums) == 2
    assert sums[0] == sums[1], sums


def check_block(text, names):
    """Train with what a block has set up: the ranks must exchange, and become equal."""
    model, optimizer = names["model"], names["optimizer"]
    if "PeriodicSync(" in text:
        for _ in range(8):
            step(model, optimizer)
            names["sync"].step()
        assert names["sync"].bytes_sent > 0
        names["sync"].synchronize()
        assert_two_equal_ranks(model.parameters())
    elif "DistributedDataParallel(" in text:
        step(model, optimizer)
        assert_two_equal_ranks(param.grad for param in model.parameters())
        assert "compress_gradients" not in text or names["state"].bytes_sent > 0
