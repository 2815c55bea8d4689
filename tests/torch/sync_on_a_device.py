"""The ranks of test_sync_on_a_device.py: PeriodicSync on a stand-in for a GPU."""

import sys
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(sys.argv[1], "fake")))

from stand_in import DEVICE, counts, crossed

from paropt_hpc.exchange import Dense
from paropt_hpc.torch import PeriodicSync
from paropt_hpc.torch.periodic_sync import fragments, settings
from paropt_hpc.torch.periodic_sync.device import transfers

SCALE = 256  # of a billion parameters; segments shrink alike, so their number is true
dist.init_process_group("gloo")
RANK = dist.get_rank()
pinned = []


def pin(nbytes):
    pinned.append(torch.empty(nbytes, dtype=torch.uint8))
    return pinned[-1]


def is_pinned(tensor):
    return any(one.data_ptr() <= tensor.data_ptr() <= one.data_ptr() + len(one) for one in pinned)


def on_device(sizes, trained=True):
    torch.manual_seed(0)
    return [nn.Parameter(torch.randn(n).to(DEVICE), trained) for n in sizes]


def count_steps(steps, **options):
    """Check each step, the first too, and return the bytes over the bus for each byte sent."""
    model = nn.ParameterList(on_device([10**7 // SCALE, 8, 8] * 100))
    torch.manual_seed(RANK)
    for param in model:
        param.grad = torch.randn(param.shape).to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    sync, over_the_bus = PeriodicSync(model, optimizer, **options), 0
    for _ in range(steps):
        counts.clear(), crossed.clear(), pinned.clear()
        optimizer.step()
        assert counts["waits"] == 0, counts
        sync.step()
        sync._rounds.arrived()
        assert counts["waits"] <= 10, counts
        assert counts["waits of threads"] == 0, counts
        assert all(map(is_pinned, crossed))
        over_the_bus += counts["bytes"]
    return over_the_bus / sync.bytes_sent


def costs():
    fragments._MAX_SEGMENT //= SCALE
    transfers.pinned = pin
    assert 1 < count_steps(2) < 3
    count_steps(2, state_device="cpu")
    with patch.object(settings, "_MAX_DIRECT", 1):
        assert 1 < count_steps(2) / 2 < 3  # of two owners, each keeps half of its messages


def frozen_base():
    base, (adapter,) = on_device([400_000, 300, 1_000_000], trained=False), on_device([5000])
    adapter.grad = torch.ones(5000).to(DEVICE)
    optimizer = torch.optim.SGD([adapter], 0.1)
    model = nn.ParameterList([*base, adapter])
    (whole := PeriodicSync(model, optimizer)).save("whole")  # with the checksum's tables, once
    counts.clear()
    whole.save("whole")
    assert counts["bytes"] < 25 * adapter.nbytes, counts
    counts.clear()
    sync = PeriodicSync(model, optimizer, save_frozen=False)
    optimizer.step(), sync.step(), sync.synchronize(), sync.save("base")
    sync.load("base"), sync.load_state_dict(sync.state_dict())
    assert counts["bytes"] < 25 * adapter.nbytes < base[0].nbytes / 3, counts
    on_host = nn.ParameterList(nn.Parameter(one.cpu(), one.requires_grad) for one in model)
    assert PeriodicSync(on_host, torch.optim.SGD([on_host[-1]], 0.1)).load("base") == 1


def walk(device, dtype, **options):
    """Train, and do to the model what users do."""
    torch.manual_seed(RANK)
    model = nn.Sequential(nn.Linear(70, 130), nn.Tanh(), nn.Linear(130, 9))
    model[2].bias.data[4] = -torch.inf
    model.to(dtype).to(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.5)
    sync = PeriodicSync(model, optimizer, **options)
    events = {
        0: lambda: model[0].weight.data[5].zero_(),
        3: lambda: (sync.save("walk"), sync.load("walk")),
        5: lambda: sync.load_state_dict(sync.state_dict()),
        6: lambda: model.load_state_dict({k: v.cpu() / 2 for k, v in model.state_dict().items()}),
        8: lambda: model[0].bias.data.fill_(RANK),
    }
    for step in range(11):
        events.get(step, list)()
        optimizer.zero_grad()
        model(torch.randn(4, 70).to(device, dtype))[:, :4].square().mean().backward()
        optimizer.step()
        sync.step()
    sync.synchronize()
    return torch.cat([one.detach().cpu().flatten() for one in model.parameters()])


def same_bits():
    for dtype, direct, options in [
        (torch.float32, 6, {}),
        (torch.bfloat16, 6, {"outer_momentum": 0.5, "values": "qsgd4"}),
        (torch.float32, 6, {"state_device": "cpu"}),
        (torch.float32, 6, {"exchange": Dense}),
        (torch.float32, 1, {}),
    ]:
        with patch.object(settings, "_MAX_DIRECT", direct):
            assert torch.equal(*(walk(one, dtype, **options) for one in ("cpu", DEVICE))), options


def an_edit_without_a_forward_pass_is_found_after_the_step():
    model = nn.ParameterList(on_device([9000]))
    model[0].grad = torch.zeros(9000).to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    sync = PeriodicSync(model, optimizer)
    for step in range(8):
        if step == 2:
            model[0].data.fill_(7)
        optimizer.step(), sync.step()
    sync.synchronize(flush=False)
    assert model[0].cpu().eq(7).all()


for check in frozen_base, same_bits, an_edit_without_a_forward_pass_is_found_after_the_step, costs:
    check()
dist.destroy_process_group()
