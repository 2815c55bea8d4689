"""A plain PyTorch loop with each method of `Averager`, against mpi4py on copies in host memory."""

import functools

import pytest
import torch
from mpi4py import MPI
from networks import (
    DEVICE,
    FLOAT16,
    OVERFLOW,
    Convolutions,
    Regression,
    Tokens,
    adamw,
    batch_of,
    digest,
    flat,
    held_out_loss,
    made,
    mixed,
)
from sharing import RANK

from paropt_hpc import Averager

pytestmark = pytest.mark.usefixtures("slow_link")

# The network, its dtype, the steps, the options, the tolerance of the loss, and the most traffic.
CASES = {
    "exact": (Convolutions, None, 24, {}, 0.01, 1.05),
    "quantized": (Convolutions, None, 24, {"method": "quantized"}, 0.05, 0.35),
    "bfloat16": (Regression, torch.bfloat16, 24, {"method": "quantized"}, 0.05, 0.5),
    "topk": (Tokens, None, 48, {"method": "topk"}, 0.1, 0.2),
    "one bit": (Regression, None, 24, {"bits": 1}, 0.1, 0.15),
    "gossip": (Convolutions, None, 24, {"method": "gossip"}, 0.15, 0.6),
    "overlapped gossip": (Tokens, None, 48, {"method": "gossip", "overlap": True}, 0.15, 0.5),
}


def by_mpi4py(tensors):
    total = flat(tensors).cpu()
    MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, total.numpy())
    for one, part in zip(tensors, total.split([*map(torch.numel, tensors)]), strict=True):
        one.detach().copy_(part.view(one.shape) / 2)


def train(net, steps, before_update=None, after_update=None):
    optimizer, strides = adamw(net), [one.stride() for one in net.parameters()]
    for step in range(steps):
        optimizer.zero_grad()
        net(*batch_of(net, step, RANK)).backward()
        if before_update:
            before_update(net)
        assert [one.grad.stride() for one in net.parameters()] == strides
        optimizer.step()
        if after_update:
            after_update(step)


@functools.cache
def control(kind, dtype, steps):
    train(net := made(kind, dtype=dtype), steps, lambda _: by_mpi4py([*gradients_of(net)]))
    return held_out_loss(net)


def gradients_of(net):
    return (one.grad for one in net.parameters())


def assert_alike(world, net, expected, tolerance):
    assert len({*world.allgather(digest(net.parameters()))}) == 1, "the ranks differ"
    assert {one.device.type for one in net.parameters()} == {DEVICE}
    assert held_out_loss(net) == pytest.approx(expected, rel=tolerance)


@pytest.mark.parametrize("name", CASES)
def test_each_method_learns_as_the_exact_mean(world, comm, name):
    kind, dtype, steps, options, tolerance, most = CASES[name]
    net, average, mixes = made(kind, dtype=dtype), Averager(comm, **options), "gossip" in name
    train(net, steps, average.gradients, (lambda _: average(net, out=net)) if mixes else None)
    share = comm.traffic.bytes_sent / steps / sum(one.nbytes for one in net.parameters())
    if mixes:
        average.finish(net, out=net)
    report = average.report()
    assert_alike(world, net, control(kind, dtype, steps), tolerance)
    assert 0 < share < most, report


def test_federated_averaging(world, comm):
    net, exact, average = made(Regression), made(Regression), Averager(comm, method="quantized")
    named = dict(net.named_parameters())
    train(net, 24, None, lambda step: step % 2 and average(named, out=named, samples=64))
    train(exact, 24, None, lambda step: step % 2 and by_mpi4py([*exact.parameters()]))
    average.finish(net, out=net)
    assert_alike(world, net, held_out_loss(exact), 0.05)


def test_all_ranks_skip_a_step_that_overflows_on_one(world):
    net, average = made(Regression), Averager(world, method="quantized")
    optimizer, scaler = adamw(net), torch.amp.GradScaler(DEVICE, 1024.0)
    for step in range(25):
        optimizer.zero_grad()
        with mixed(FLOAT16):
            loss = net(*batch_of(net, step, RANK))
        scaler.scale(loss * (OVERFLOW if (step, RANK) == (9, 1) else 1)).backward()
        average.gradients(net)
        scaler.step(optimizer)
        scaler.update()
    assert_alike(world, net, control(Regression, None, 24), 0.08)
    assert scaler.get_scale() == 512
