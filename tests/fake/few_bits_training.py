"""A small model under compress_gradients, and its comparison with plain DDP."""

import torch
import torch.distributed as dist
from regression import equal_on_all_ranks, vector
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import compress_gradients

WIDTH = 64
ERROR = {2: 1.3, 3: 0.75, 4: 0.4, 8: 0.03}  # of a step, with an owner's second rounding


def network(dtype=torch.float32):
    torch.manual_seed(0)
    layers = [one for _ in range(4) for one in (nn.Linear(WIDTH, WIDTH), nn.Tanh())]
    return nn.Sequential(*layers, nn.Linear(WIDTH, 1)).to(dtype)


class Various(nn.Module):
    """Has unused, frozen, tied, sparse, 16-bit and 64-bit parameters, out of their order."""

    def __init__(self, sparse=False):
        super().__init__()
        self.layers = network()
        self.layers[2].weight = self.layers[4].weight
        self.layers[0].bias.requires_grad = False
        self.unused = nn.Linear(WIDTH, WIDTH)
        self.half_layer = nn.Linear(WIDTH, WIDTH).bfloat16()
        self.wide = nn.Parameter(torch.ones(1, dtype=torch.float64))
        self.table = nn.Embedding(300, WIDTH, padding_idx=0, sparse=sparse)
        self.convolution = nn.Conv2d(4, 4, 3, padding=1).to(memory_format=torch.channels_last)

    def forward(self, x):
        x = x.float() + self.table((x[:, 0] > 0).long()) + self.half_layer(x.bfloat16())
        x = x + self.convolution(x.view(-1, 4, 4, 4)).reshape_as(x)
        return self.layers(x) * self.wide.float()


def loss(model, step):
    x = torch.randn(
        32, WIDTH, generator=torch.Generator().manual_seed(100 * step + dist.get_rank())
    )
    predicted = model(x.to(next(model.parameters()).dtype))
    return nn.functional.mse_loss(predicted.float(), x[:, :3].sum(1, keepdim=True))


def gradient(model, step, factor=1.0):
    model.zero_grad()
    (factor * loss(model, step)).backward()
    found = [one.grad for one in model.parameters() if one.grad is not None]
    whole = [one.full_tensor() if hasattr(one, "full_tensor") else one.to_dense() for one in found]
    return torch.cat([one.flatten().float() for one in whole])


def compressed(bits=4, model=None, **options):
    wrapped = DistributedDataParallel(network() if model is None else model, **options)
    return wrapped, compress_gradients(wrapped, bits)


def assert_near_the_mean(model, exact, bits=4, steps=(0, 1, 2, 3)):
    found, expected = (
        torch.stack([gradient(one, step) for step in steps]) for one in (model, exact)
    )
    assert equal_on_all_ranks(found)
    assert 0 < (found - expected).norm() < ERROR[bits] * expected.norm()
    behind = (found - expected).sum(0).norm() / expected.sum(0).norm()
    assert behind < 2 * ERROR[bits] / len(steps), "the errors of the steps do not add up"


def train(model, optimizer, steps):
    for step in steps:
        gradient(model, step)
        optimizer.step()
    return vector(model)


def sharded(size):
    mesh = init_device_mesh("cpu", (2, 2) if size == 4 else (size, 1), mesh_dim_names=("r", "s"))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, 256), nn.Linear(256, 128), nn.Linear(128, 1))
    for module in model[0], model[1], model:
        fully_shard(module, mesh=mesh)
    return model
