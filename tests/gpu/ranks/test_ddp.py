"""DDP over NCCL with `compress_gradients`: each width, accumulation, and streams that run late."""

import pytest
import torch
from networks import (
    DEVICE,
    ON_GPU,
    Tokens,
    adamw,
    batch_of,
    delay,
    flat,
    made,
    seeded,
    side_stream,
    wait,
)
from replicas import assert_equal_on_all_ranks, check_training, replicated
from sharing import RANK
from torch import nn

from paropt_hpc.torch import compress_gradients, hooks

pytestmark = pytest.mark.usefixtures("nccl_group")

SHAPES, STEPS = [(384, 512), (650,), (256, 448), (320, 320)], 6


@pytest.mark.parametrize("bits", [4, 1, 2, 8, 32, "auto"])
def test_each_width(bits):
    check_training(made(Tokens), bits)


def test_accumulation_behind_a_slow_backward_pass():
    def slowed(model):
        for layer in model.modules():
            if isinstance(layer, nn.Linear):
                layer.weight.register_hook(lambda _: delay(3))
        return model

    check_training(made(Tokens), 4, micro=3, wrap=slowed, gradient_as_bucket_view=True)


def test_an_unused_layer():
    net = made(Tokens)
    net.unused = nn.Linear(190, 190, device=DEVICE)
    check_training(net, 4, find_unused_parameters=True)


def test_an_embedding_of_several_chunks():
    check_training(made(Tokens, 50_257 if ON_GPU else 1999, 192), 4, steps=3)


class Given(nn.Module):
    """Its input is its gradient, whatever the stream."""

    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(map(torch.zeros, SHAPES))

    def forward(self, gradients, is_slow):
        terms = [one * gradient for one, gradient in zip(self.weights, gradients, strict=True)]
        for term in terms * is_slow:
            term.register_hook(lambda _: delay(8))
        return sum(map(torch.sum, terms))


def given(rank, step):
    generator = seeded(100 * step + rank)
    return [torch.randn(shape, generator=generator).to(DEVICE) for shape in SHAPES]


def means_of_given(method, *, is_late):
    model, lanes, found = replicated(made(Given)), [], []
    if method == "hook":
        model.register_comm_hook(hooks.TopKState(density=0.1, model=model), hooks.topk_hook)
    else:
        lanes = compress_gradients(model, bits=method, start_steps=2).averager.lanes
        assert lanes
    for step, gradients in enumerate([given(RANK, step) for step in range(STEPS)]):
        model.zero_grad()
        loss = model(gradients, is_late and step % 2 == 0)
        for lane in lanes if is_late and step % 2 else ():
            with lane.on_stream():
                delay(40)
        loss.backward()
        if not is_late:
            wait()
        found.append(flat(one.grad for one in model.parameters()))
        for power in range(7, 21):  # this overwrites memory that was freed too early
            torch.full((1 << power,), torch.nan, device=DEVICE)
    return torch.stack(found).cpu()


@pytest.mark.parametrize(("method", "bound"), [(4, 0.2), (1, 1), ("hook", 1)])
def test_late_streams_give_the_bits_of_a_loop_that_waits(method, bound):
    control = means_of_given(method, is_late=False)
    with side_stream():
        late = means_of_given(method, is_late=True)
    assert_equal_on_all_ranks([late])
    assert torch.equal(late, control)
    exact = sum(flat(given(rank, step)) for rank in (0, 1) for step in range(STEPS)).cpu() / 2
    assert (late.sum(0) - exact).norm() < bound * exact.norm()


@pytest.mark.skipif(not ON_GPU, reason="expected: a CPU has no queue")
@pytest.mark.parametrize("bits", [None, 4], ids=["control", "4"])
def test_the_host_runs_ahead_of_the_gpu(bits):
    model = replicated(net := made(Tokens))
    batch, optimizer, woken = batch_of(net, 0, RANK), adamw(net), torch.cuda.Event()
    if bits:
        compress_gradients(model, bits=bits)
    for step in range(16):
        if step == 15:
            wait()
            delay(1500)
            woken.record()
        optimizer.zero_grad()
        model(*batch).backward()
        optimizer.step()
    has_waited = woken.query()
    wait()
    assert not has_waited
