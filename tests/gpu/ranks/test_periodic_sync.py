"""`PeriodicSync` on the GPU, against the same run on the CPU, on one stream, or without a pause."""

import contextlib

import pytest
import torch
from networks import (
    DEVICE,
    ON_GPU,
    Convolutions,
    Regression,
    adamw,
    batch_of,
    delay,
    digest,
    flat,
    held_out_loss,
    made,
    seeded,
    side_stream,
)
from replicas import assert_equal_on_all_ranks
from sharing import RANK

from paropt_hpc.torch import PeriodicSync

pytestmark = pytest.mark.usefixtures("nccl_group")


def trained(net, steps=32, *, lag=0, save=None, load=None, **options):
    optimizer = adamw(net, 2e-3)
    sync = PeriodicSync(net, optimizer, density=0.25, **options)
    data = [batch_of(net, step, RANK) for step in range(steps)]
    for step in range(sync.load(load) if load else 0, steps):
        optimizer.zero_grad()
        net(*data[step]).backward()
        if lag:
            delay(lag)
        optimizer.step()
        sync.step()
        if save and step == 18:
            sync.save(save)
    sync.synchronize()
    report = sync.report()
    assert 0 < report.bytes_sent < 0.2 * report.ddp_bytes
    return net.eval()


@pytest.mark.parametrize(
    ("kind", "dtype", "options", "tolerance"),
    [
        (Regression, None, {}, 0.02),
        (Regression, None, {"state_device": "cpu"}, 0.02),
        (Regression, torch.bfloat16, {"values": "sign"}, 0.05),
        (Convolutions, None, {}, 0.1),
    ],
    ids=["float32", "state on the host", "signs of bfloat16", "channels_last"],
)
def test_it_learns_as_on_the_cpu(kind, dtype, options, tolerance):
    net = trained(made(kind, dtype=dtype), **options)
    control = trained(made(kind, dtype=dtype, device="cpu"), **options)
    assert_equal_on_all_ranks(net.state_dict().values())
    assert held_out_loss(net) == pytest.approx(held_out_loss(control), rel=tolerance)


def test_a_late_side_stream_changes_no_bit():
    control = digest(trained(made(Regression)).parameters())
    with side_stream():
        assert digest(trained(made(Regression), lag=5).parameters()) == control


def test_a_run_with_dropout_resumes_to_the_same_bits(folder):
    whole = trained(made(Regression, 0.1), save=folder / "state", outer_momentum=0.5)
    torch.manual_seed(1)
    resumed = trained(Regression(0.1).to(DEVICE), load=folder / "state", outer_momentum=0.5)
    assert digest(resumed.parameters()) == digest(whole.parameters())


def with_given_gradients(device, way):
    """Return the parameters after the last step, and after `synchronize`."""
    shapes, generator, graph = [(256, 320), (650,), (128, 448)], seeded(RANK), None
    steps = [[torch.randn(shape, generator=generator) for shape in shapes] for _ in range(14)]
    net = torch.nn.ParameterList(map(torch.zeros, shapes)).to(device)
    optimizer = torch.optim.SGD(net.parameters(), 0.125)
    for one in net:
        one.grad = torch.zeros_like(one)
    with torch.device(device) if way == "default device" else contextlib.nullcontext():
        sync = PeriodicSync(net, optimizer)
        for step, gradients in enumerate(steps):
            for one, gradient in zip(net, gradients, strict=True):
                one.grad.copy_(gradient)
            if ON_GPU and way == "graph" and step == 3:  # a transfer is under way
                with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                    optimizer.step()
            (graph.replay if graph else optimizer.step)()
            sync.step()
        last = flat(net).cpu()
        sync.synchronize()
    return last, flat(net)


@pytest.mark.parametrize("way", ["eager", "default device", "graph"])
def test_given_gradients_lead_to_the_parameters_of_the_cpu(way):
    control, _ = with_given_gradients("cpu", "eager")
    last, synchronized = with_given_gradients(DEVICE, way)
    assert_equal_on_all_ranks([synchronized])
    assert (last - control).norm() < 0.02 * control.norm()
