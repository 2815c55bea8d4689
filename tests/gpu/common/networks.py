"""Tiny networks with their data, and what their loops need of the device."""

import contextlib
import hashlib
import os

import torch
from torch import nn

DEVICE = os.environ.get("GPU_TEST_DEVICE", "cuda")
ON_GPU = DEVICE == "cuda"
BFLOAT16, FLOAT16 = (torch.bfloat16, torch.float16) if ON_GPU else (None, None)  # for `mixed`
OVERFLOW = 1e9 if ON_GPU else 1e38  # a factor on a scaled loss that makes its gradients infinite


def seeded(seed):
    return torch.Generator().manual_seed(seed % 2**32)


class Tokens(nn.Module):
    """Predicts the next token, by an output layer that is tied to the embedding."""

    def __init__(self, vocabulary=499, width=128):
        super().__init__()
        self.table = nn.Embedding(vocabulary, width)
        nn.init.normal_(self.table.weight, std=0.05)
        self.blocks = nn.ModuleList(
            nn.Sequential(
                nn.LayerNorm(width), nn.Linear(width, 320), nn.GELU(), nn.Linear(320, width)
            )
            for _ in range(2)
        )

    def forward(self, tokens, following):
        hidden = self.table(tokens)
        for block in self.blocks:
            hidden = hidden + block(hidden)
        return nn.functional.cross_entropy((hidden @ self.table.weight.T).float(), following)

    @staticmethod
    def batch(seed):
        tokens, noise = torch.randint(499, (2, 128), generator=seeded(seed))
        return tokens, (5 * tokens + noise % 2) % 499


class Regression(nn.Module):
    """A perceptron whose kernels are all deterministic."""

    def __init__(self, dropout=0.0):
        super().__init__()
        hidden = nn.Linear(64, 256), nn.GELU(), nn.Dropout(dropout), nn.Linear(256, 230), nn.GELU()
        self.layers = nn.Sequential(*hidden, nn.Linear(230, 16))

    def forward(self, x, y):
        return nn.functional.mse_loss(self.layers(x.to(self.layers[0].weight.dtype)).float(), y)

    @staticmethod
    def batch(seed):
        x, noise = torch.randn(2, 64, 64, generator=seeded(seed), device="cpu")
        return x, torch.sin(x[:, :16] + x[:, 16:32] / 2) + 0.3 * noise[:, :16]


class Convolutions(nn.Module):
    """Classifies small images, with BatchNorm and in channels_last."""

    def __init__(self):
        super().__init__()
        first = nn.Conv2d(3, 48, 3, padding=1, bias=False), nn.BatchNorm2d(48), nn.GELU()
        second = nn.Conv2d(48, 96, 3, stride=2, bias=False), nn.BatchNorm2d(96), nn.GELU()
        self.layers = nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(9 * 96, 10))
        self.to(memory_format=torch.channels_last)

    def forward(self, images, labels):
        return nn.functional.cross_entropy(self.layers(images).float(), labels)

    @staticmethod
    def batch(seed):
        labels = torch.randint(10, (32,), generator=(generator := seeded(seed)))
        shapes = torch.randn(10, 3, 8, 8, generator=seeded(2**31))
        images = 0.2 * shapes[labels] + torch.randn(32, 3, 8, 8, generator=generator)
        return images.contiguous(memory_format=torch.channels_last), labels


def made(kind, *arguments, dtype=None, device=DEVICE):
    """Return the same network on all ranks, and in each call."""
    torch.manual_seed(0)
    return kind(*arguments).to(device, dtype)


def batch_of(net, step, rank, micro=0):
    device = next(net.parameters()).device
    return [one.to(device) for one in net.batch(100 * step + 10 * rank + micro)]


@torch.no_grad()
def held_out_loss(net):
    return sum(net(*batch_of(net, -step, 0)) for step in range(1, 9)).item() / 8


def flat(tensors):
    return torch.cat([one.detach().reshape(-1).float() for one in tensors])


def digest(tensors):
    return hashlib.sha256(flat(tensors).cpu().numpy().tobytes()).hexdigest()


def adamw(net, lr=1e-3):
    return torch.optim.AdamW(net.parameters(), lr, fused=next(net.parameters()).is_cuda)


def mixed(dtype):
    return torch.autocast(DEVICE, dtype, enabled=dtype is not None)


def side_stream():
    return torch.cuda.stream(torch.cuda.Stream()) if ON_GPU else contextlib.nullcontext()


def delay(milliseconds):
    """Keep the current stream busy for about this long."""
    if ON_GPU:
        torch.cuda._sleep(milliseconds * 2_000_000)


def wait():
    if ON_GPU:
        torch.cuda.synchronize()
