"""DDP over NCCL in mixed precision, in channels_last, with Muon, and with the plain hooks."""

import copy

import pytest
import torch
from networks import (
    DEVICE,
    FLOAT16,
    ON_GPU,
    OVERFLOW,
    Convolutions,
    Regression,
    Tokens,
    adamw,
    batch_of,
    digest,
    held_out_loss,
    made,
    mixed,
)
from replicas import (
    assert_equal_on_all_ranks,
    assert_means,
    check_training,
    replicated,
    weights_and_gradient,
)
from sharing import RANK

from paropt_hpc.torch import Checkpointer, compress_gradients, hooks

pytestmark = pytest.mark.usefixtures("nccl_group")


@pytest.fixture
def tf32():
    torch.set_float32_matmul_precision("high")
    yield
    torch.set_float32_matmul_precision("highest")


@pytest.mark.parametrize(("way", "bits"), [("call", 4), ("call", 1), ("hook", 4), ("hook", 1)])
def test_all_ranks_skip_a_step_that_overflows_on_one(way, bits):
    net, scaler, seen = made(Tokens), torch.amp.GradScaler(DEVICE, 1024.0), {}
    alone, model, optimizer = copy.deepcopy(net), replicated(net), adamw(net)
    if way == "call":
        compress_gradients(model, bits=bits, start_steps=3)
    elif bits == 1:
        model.register_comm_hook(hooks.TopKState(0.25, model=model, scaler=scaler), hooks.topk_hook)
    else:
        state = hooks.QuantizeState(model=model, scaler=scaler)
        model.register_comm_hook(state, hooks.quantize_hook)
    for step, batch in enumerate([batch_of(net, step, RANK) for step in range(10)]):
        with mixed(FLOAT16):
            loss = model(*batch) * (OVERFLOW if (step, RANK) == (4, 1) else 1)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        seen[step] = weights_and_gradient(net)
        torch.nn.utils.clip_grad_norm_(net.parameters(), 10.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    before, _ = seen.pop(4)
    assert_means(alone, seen, bits, dtype=FLOAT16, scale=512)
    assert torch.equal(before, seen[5][0])
    assert scaler.get_scale() == 512


@pytest.mark.parametrize("bits", [4, 1])
def test_weights_in_bfloat16(bits):
    check_training(made(Regression, dtype=torch.bfloat16), bits, dtype=None)


@pytest.mark.parametrize("bits", [4, 1])
def test_channels_last(bits):
    check_training(made(Convolutions), bits, gradient_as_bucket_view=bits == 4)


@pytest.mark.usefixtures("tf32")
def test_muon_learns_as_with_plain_ddp():
    def trained(bits):
        model = replicated(net := made(Tokens))
        matrices = {one: None for one in net.blocks.parameters() if one.ndim == 2}
        others = [one for one in net.parameters() if one not in matrices]
        optimizers = torch.optim.Muon([*matrices], 0.02), torch.optim.AdamW(others, 3e-3)
        if bits:
            compress_gradients(model, bits=bits)
        for step in range(12 if ON_GPU else 2):  # most CPUs are slow in bfloat16
            model.zero_grad()
            model(*batch_of(net, step, RANK)).backward()
            for optimizer in optimizers:
                optimizer.step()
        assert_equal_on_all_ranks(net.parameters())
        return held_out_loss(net)

    assert trained(4) == pytest.approx(trained(None), rel=0.08)


def with_default_device(bits, steps=24, folder=None):
    """Train as a usual script does, whose first steps overflow; return the network."""
    with torch.device(DEVICE):
        model, first = replicated(net := made(Regression)), 0
        optimizer, scaler = adamw(net, 5e-3), torch.amp.GradScaler(DEVICE, 2.0**24)
        state = bits and compress_gradients(model, bits=bits)
        if folder:
            parts = {"model": model, "optimizer": optimizer, "scaler": scaler, "compression": state}
            first = (checkpointer := Checkpointer(folder, **parts)).load()
        for step in range(first, steps):
            optimizer.zero_grad()
            with mixed(FLOAT16):
                loss = model(*batch_of(net, step, RANK))
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            if folder:
                checkpointer.step()
        if folder:
            checkpointer.save()
            checkpointer.close()
    return net


@pytest.mark.usefixtures("tf32")
@pytest.mark.parametrize("bits", ["auto", 1, 4])
def test_the_gpu_may_be_the_default_device(bits):
    net, control = with_default_device(bits), with_default_device(None)
    assert_equal_on_all_ranks(net.parameters())
    first, loss, best = map(held_out_loss, (made(Regression), net, control))
    assert loss < (first + best) / 2 < 0.9 * first


def test_a_resumed_run_has_the_bits_of_a_whole_one(folder):
    with_default_device(4, 16, folder)
    resumed, whole = with_default_device(4, 24, folder), with_default_device(4, 24)
    assert digest(resumed.parameters()) == digest(whole.parameters())
