"""A GPT in the shape of GPT-2, and the source of PyTorch and NumPy as its text."""

import re
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional


class Shape(NamedTuple):
    """The sizes of a GPT."""

    vocabulary: int
    context: int
    width: int
    layers: int


GPT2_SMALL = Shape(50257, 1024, 768, 12)  # 148 arrays, with 124 million parameters
GPT_23M = Shape(8192, 256, 512, 6)


class Layer(nn.Module):
    """Causal attention with heads of 64, and a perceptron."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.project = nn.Linear(width, width)
        hidden = nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        self.perceptron = nn.Sequential(nn.LayerNorm(width), *hidden)

    def forward(self, x: Tensor) -> Tensor:
        """Add both to the stream."""
        parts = (one.unflatten(2, (-1, 64)).transpose(1, 2) for one in self.attend(x).chunk(3, 2))
        heads = functional.scaled_dot_product_attention(*parts, is_causal=True)
        x = x + self.project(heads.transpose(1, 2).flatten(2))
        return x + self.perceptron(x)


class Gpt(nn.Module):
    """Its input and output share the embedding."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.tokens = nn.Embedding(shape.vocabulary, shape.width)
        self.positions = nn.Embedding(shape.context, shape.width)
        layers = (Layer(shape.width) for _ in range(shape.layers))
        self.layers = nn.Sequential(*layers, nn.LayerNorm(shape.width))
        for matrix in (one for one in self.parameters() if one.ndim > 1):
            nn.init.normal_(matrix, std=0.02)

    def forward(self, rows: Tensor) -> Tensor:
        """Return the loss of predicting each next token, in mixed precision."""
        embedding = self.tokens.weight
        with torch.autocast(rows.device.type, torch.bfloat16):
            x = self.layers(self.tokens(rows[:, :-1]) + self.positions.weight)
            # Matrix products are several times slower if a side is not a multiple of 8.
            scores = x @ functional.pad(embedding, (0, 0, 0, -len(embedding) % 64)).T
            return functional.cross_entropy(scores.flatten(0, 1), rows[:, 1:].flatten())


def text_rows(shape: Shape, tokens: int) -> Tensor:
    """Return about so many tokens in rows of a context and one more; rare words share a token."""
    files = [f for one in (torch, np) for f in sorted(Path(one.__file__).parent.rglob("*.py"))]
    words: list[str] = []
    for number in np.random.default_rng(0).permutation(len(files)):
        if len(words) >= tokens:
            break
        text = files[number].read_text("utf-8", "replace")[:100_000]
        words += re.findall(r" ?[A-Za-z][a-z]*|\s+|.", text)
    frequent = Counter(words).most_common(shape.vocabulary - 1)
    numbers = {word: number for number, (word, _) in enumerate(frequent, 1)}
    flat = torch.from_numpy(np.array([numbers.get(word, 0) for word in words]))
    return flat.unfold(0, shape.context + 1, shape.context + 1)


def adamw(model: nn.Module, rate: float) -> torch.optim.Optimizer:
    """Return the usual optimizer."""
    return torch.optim.AdamW(model.parameters(), rate, (0.9, 0.95), weight_decay=0.1, fused=True)
