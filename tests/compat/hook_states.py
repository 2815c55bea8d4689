"""On two ranks: ``write`` the states of the hooks, or ``check FOLDER...`` that they load."""

import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from paropt_hpc.torch.hooks import QuantizeState, TopKState, quantize_hook, topk_hook

HOOKS = {
    "topk": (lambda: TopKState(0.05, warmup_steps=6), topk_hook),
    "quantize": (lambda: QuantizeState("qsgd4"), quantize_hook),
}
# From 2e68fe8 on.
HOOKS |= {
    "momentum": (lambda: TopKState(0.05, momentum=0.5), topk_hook),
    "int8": (lambda: QuantizeState("int8"), quantize_hook),
    "two_bit": (lambda: QuantizeState("two_bit"), quantize_hook),
}


def fresh(name):
    make, hook = HOOKS[name]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4096, 1, bias=False))
    model.register_comm_hook(state := make(), hook)
    return model, state


def gradient(model, step):
    model.zero_grad()
    x = torch.arange(4096.0) * (3 + step + dist.get_rank()) % 61 - 30
    model(x).sum().backward()
    return model.module.weight.grad


def write(name, file):
    model, state = fresh(name)
    for step in range(3):
        gradient(model, step)
    dcp.save({"hook": state}, checkpoint_id=file.parent)
    torch.save(state.state_dict(), file)
    torch.save(gradient(model, 3), file.with_suffix(".next"))


def check(name, file):
    expected = torch.load(file.with_suffix(".next"))
    model, state = fresh(name)
    dcp.load({"hook": state}, checkpoint_id=file.parent)
    assert torch.equal(gradient(model, 3), expected)
    model, state = fresh(name)
    state.load_state_dict(torch.load(file))
    with pytest.raises(ValueError, match="version 2 of the hook state"):
        state.load_state_dict({"version": 2})
    assert torch.equal(gradient(model, 3), expected)


if __name__ == "__main__":
    dist.init_process_group("paropt")
    for root in sys.argv[2:] or ["."]:
        print(hooks := Path(root, "hooks"), flush=True)
        for name in HOOKS if sys.argv[1] == "write" else sorted(x.name for x in hooks.iterdir()):
            {"write": write, "check": check}[sys.argv[1]](
                name, hooks / name / f"{dist.get_rank()}.pt"
            )
    dist.destroy_process_group()
