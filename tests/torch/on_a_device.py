"""The ranks of test_few_bits_anywhere.py: compress_gradients on a stand-in for a GPU.

DDP's C++ reducer cannot take such tensors, so this script hands the buckets to the hook itself.
"""

import sys
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(sys.argv[1], "fake")))

from stand_in import DEVICE, counts

from paropt_hpc.torch.compression import GradientCompression, ddp
from paropt_hpc.torch.compression.checks import TrainingChecks
from paropt_hpc.torch.compression.chunks import cut


def bucket_of(params, buffer):
    return SimpleNamespace(
        index=lambda: 0,
        is_last=lambda: True,
        parameters=lambda: list(params),
        buffer=lambda: buffer,
        gradients=lambda: buffer.chunk(len(params)),
    )


def train(device, bits, tensors, steps=4):
    """Return the means of some steps, and the counts of the last one."""
    params = {torch.empty(20, 600 // tensors): str(number) for number in range(tensors)}
    state = GradientCompression(dist.group.WORLD, device, bits, start_steps=1)
    averager, named = state.averager, {name: one for one, name in params.items() if bits < 2}
    assert averager.open(TrainingChecks(averager.ranks, lambda: list(params), ""), named)
    averager.chunks = cut([{name: param.numel() for param, name in params.items()}])
    reducer, means = ddp.Reducer(state, params), []
    for step in range(steps):
        generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
        buffer = torch.randint(-99, 99, (12_000,), generator=generator).float().to(device)
        counts.clear()
        reducer.reduce(bucket_of(params, buffer)).wait()
        last = counts.copy()
        means.append(buffer.cpu())
    state.load_state_dict(state.state_dict())
    return torch.stack(means), last


def after_a_clipped_spike():
    """Return how the norm has grown three steps later, and the waits since the spike."""
    param = torch.zeros(20, 600).to(DEVICE)
    state = GradientCompression(dist.group.WORLD, DEVICE, 1, start_steps=1)
    averager, optimizer = state.averager, torch.optim.SGD([param], foreach=False)
    assert averager.open(TrainingChecks(averager.ranks, lambda: [param], ""), {"0": param})
    averager.chunks = cut([{"0": param.numel()}])
    reducer, norms = ddp.Reducer(state, {param: "0"}), []
    torch.manual_seed(dist.get_rank())
    buffers = [
        (size * torch.randn(12_000)).to(DEVICE) for size in (1, 1, 1, 1, 1, 999, 999, 1, 1, 1)
    ]
    for step, buffer in enumerate(buffers):
        if step == 5:
            counts.clear()
        reducer.reduce(bucket_of([param], buffer)).wait()
        norms.append(buffer.norm())
        param.grad = buffer.view_as(param) / norms[-1]
        optimizer.step()
    return norms[-1] / norms[4], counts["waits"]


dist.init_process_group("gloo")
growth, waits = after_a_clipped_spike()
assert waits == 0
assert growth.item() < 3
for bits in 2, 3, 4, 8:
    (means, few), (_, many) = train(DEVICE, bits, 2), train(DEVICE, bits, 300)
    assert few["waits"] == many["waits"] == 0, (few, many)
    assert 0 < few["operations"] == many["operations"] < 250, (few, many)
    assert torch.equal(means, train(torch.device("cpu"), bits, 2)[0])
(means, few), (_, many) = train(DEVICE, 1, 2), train(DEVICE, 1, 20)
assert few["waits"] == many["waits"] == 0, (few, many)
assert 0 < many["operations"] <= few["operations"] < 850, (few, many)
expected = train(torch.device("cpu"), 1, 2)[0]
assert (means[0] - expected[0]).norm() < 0.01 * expected[0].norm()
counts.clear()
assert torch.ones(2, device=DEVICE).sum().item() == 2
assert counts["waits"] == 1, "the stand-in sees a wait"
assert "cupy" not in sys.modules
dist.destroy_process_group()
