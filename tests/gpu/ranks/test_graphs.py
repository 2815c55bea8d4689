"""Steps that replay a CUDA graph: beside `PeriodicSync` and `Averager`, and with DDP inside."""

import copy
import os

import pytest
import torch
from networks import ON_GPU, Regression, batch_of, held_out_loss, made, side_stream, wait
from replicas import assert_equal_on_all_ranks, assert_means, replicated, weights_and_gradient
from sharing import RANK

from paropt_hpc import Averager
from paropt_hpc.errors import ParoptError
from paropt_hpc.torch import PeriodicSync, compress_gradients

os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"  # PyTorch asks for that to capture DDP
pytestmark = pytest.mark.usefixtures("nccl_group")

STEPS = 28


@pytest.fixture(autouse=True)
def on_a_side_stream():
    """The default stream cannot be captured."""
    with side_stream():
        yield


def loop(net, captured, eager, first_replay):
    """Call `captured(*batch)` and `eager(step)`; from a step on, a graph replaces the former."""
    inputs, graph = batch_of(net, 0, RANK), None
    for step in range(STEPS):
        for target, source in zip(inputs, batch_of(net, step, RANK), strict=True):
            target.copy_(source)
        if graph is None:
            net.zero_grad()
        if ON_GPU and step == first_replay:
            graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
                captured(*inputs)
        if graph is None:
            captured(*inputs)
        else:
            graph.replay()
        eager(step)
    wait()


def with_periodic_sync(_, first_replay):
    net = made(Regression)
    optimizer = torch.optim.AdamW(net.parameters(), 2e-3, capturable=ON_GPU)
    sync = PeriodicSync(net, optimizer, density=0.25)

    def captured(*batch):
        net(*batch).backward()
        optimizer.step()

    loop(net, captured, lambda _: sync.step(), first_replay)
    sync.synchronize()
    return net


def with_averager(world, first_replay):
    net, average = made(Regression), Averager(world, bits=4)
    optimizer = torch.optim.AdamW(net.parameters(), 2e-3)

    def eager(_):
        average.gradients(net)  # in place, so the graph's gradients keep their addresses
        optimizer.step()

    loop(net, lambda *batch: net(*batch).backward(), eager, first_replay)
    return net


@pytest.mark.parametrize("trained", [with_periodic_sync, with_averager])
def test_a_graph_learns_as_the_eager_loop(world, trained):
    control, net = trained(world, None), trained(world, 3)
    assert_equal_on_all_ranks(net.parameters())
    assert held_out_loss(net) == pytest.approx(held_out_loss(control), rel=0.01)


@pytest.mark.parametrize("bits", [None, 4], ids=["control", "4"])
def test_a_captured_ddp_is_right_or_refused(bits):
    net, seen = made(Regression), {}
    alone, model = copy.deepcopy(net), replicated(net)
    optimizer = torch.optim.AdamW(net.parameters(), 1e-3)
    if bits:
        compress_gradients(model, bits=bits)

    def eager(step):
        if step >= 16:
            seen[step] = weights_and_gradient(net)
        optimizer.step()

    try:
        loop(net, lambda *batch: model(*batch).backward(), eager, 16)
    except ParoptError as error:
        if not bits or "graph" not in str(error).lower():
            raise
    else:
        assert_means(alone, seen, bits or 32)
