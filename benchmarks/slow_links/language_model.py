"""A small GPT and the text that it learns, for benchmarks of whole trainings."""

import gzip
import sysconfig
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention

__all__ = ["GPT", "LENGTH", "Text", "batch", "library", "loss_of", "loss_of_rank"]

LENGTH = 128
"""Characters that the model sees at a time."""


def library() -> bytes:
    """Return a MiB of the source of Python's standard library."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return b"".join(module.read_bytes() for module in modules)[: 1 << 20]


class Text(NamedTuple):
    """The characters of a text as numbers, in three parts."""

    symbols: int  # different characters
    train: Tensor
    choose: Tensor  # for the choice of settings
    report: Tensor  # for reported losses

    @classmethod
    def read(cls, path: Path | None) -> "Text":
        """Read a file, plain or .gz; by default the source of Python's standard library."""
        if path is None:
            whole = library()
        else:
            whole = path.read_bytes()
            whole = gzip.decompress(whole) if path.suffix == ".gz" else whole
        found, numbers = np.unique(np.frombuffer(whole, np.uint8), return_inverse=True)
        numbers = torch.from_numpy(numbers)
        cuts = [len(numbers) * percent // 100 for percent in (90, 95)]
        return cls(len(found), *numbers.tensor_split(cuts))


def batch(text: Tensor, starts: Tensor) -> tuple[Tensor, Tensor]:
    """Return windows of a text, and the next character at every position."""
    windows = text[starts[:, None] + torch.arange(LENGTH + 1)]
    return windows[:, :-1], windows[:, 1:]


def loss_of(model: nn.Module, samples: tuple[Tensor, Tensor]) -> Tensor:
    """Return the mean cross-entropy per character, in nats."""
    return cross_entropy(model(samples[0]).flatten(0, 1), samples[1].flatten())


def loss_of_rank(model: nn.Module, text: Tensor, starts: Tensor, rank: int, ranks: int) -> Tensor:
    """Return the loss of a rank's windows. More ranks than windows divide their positions."""
    groups = min(ranks, len(starts))
    group, part = divmod(rank, ranks // groups)
    inputs, targets = batch(text, starts[group::groups])
    losses = cross_entropy(model(inputs).flatten(0, 1), targets.flatten(), reduction="none")
    return losses.view(ranks // groups, -1)[part].mean()


class Block(nn.Module):
    """Attention and a perceptron."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList(nn.LayerNorm(width, bias=False) for _ in range(2))
        # Separate matrices, as Muon needs them.
        self.attention = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(4))
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        """Return the output at every position, which depends on no later one."""
        *inputs, output = self.attention
        h = self.norms[0](x)
        parts = [part(h).unflatten(-1, (self.heads, -1)).transpose(1, 2) for part in inputs]
        attended = scaled_dot_product_attention(*parts, is_causal=True)
        x = x + output(attended.transpose(1, 2).flatten(2))
        return x + self.down(gelu(self.up(self.norms[1](x))))


class GPT(nn.Module):
    """Predicts the next character; 0.8 million parameters by default."""

    def __init__(self, symbols: int, width: int = 128, blocks: int = 4, heads: int = 4) -> None:
        super().__init__()
        self.symbols, self.positions = nn.Embedding(symbols, width), nn.Embedding(LENGTH, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(blocks)))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, symbols)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                # The more blocks there are, the less each one adds to its input.
                last = name.endswith(("down.weight", "attention.3.weight"))
                nn.init.normal_(parameter, std=0.02 / (2 * blocks) ** 0.5 if last else 0.02)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of the next character at every position."""
        return self.head(self.norm(self.blocks(self.symbols(x) + self.positions.weight)))
