"""A language model whose parameters are one flat array, with the batches of its training."""

from collections.abc import Callable

import numpy as np
import torch
from slow_links.language_model import GPT, LENGTH, Text, batch, loss_of, loss_of_rank
from slow_links.methods import WARMUP, schedule
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from paropt_hpc.train.optimizers import AdamW

CLIP_NORM = 1.0


def adamw(lr: float, steps: int, warmup: int = WARMUP) -> AdamW:
    """Return the optimizer of the GPT."""
    return AdamW(lambda step: lr * schedule(step, steps, warmup), (0.9, 0.99), weight_decay=0.1)


class FlatModel:
    """A model that reads its parameters from `params`; the seed gives its start and its batches."""

    def __init__(
        self,
        text: Text,
        seed: int,
        steps: int,
        windows: int,
        make: Callable[..., nn.Module] = GPT,
        **sizes: int,
    ) -> None:
        torch.manual_seed(seed)
        self.text, self.module = text, make(text.symbols, **sizes)
        draws, self._tensors = torch.Generator().manual_seed(seed), list(self.module.parameters())
        self._starts = torch.randint(len(text.train) - LENGTH, (steps, windows), generator=draws)
        flat = parameters_to_vector(self._tensors).detach()
        vector_to_parameters(flat, self._tensors)  # as views
        self.params = flat.numpy()

    def gradient(self, step: int, part: int = 0, parts: int = 1) -> np.ndarray:
        """Return the gradient of a part of a step's batch."""
        loss = loss_of_rank(self.module, self.text.train, self._starts[step], part, parts)
        return torch.cat([one.ravel() for one in torch.autograd.grad(loss, self._tensors)]).numpy()

    def losses(self) -> dict[str, float]:
        """Return the losses on the text for choices and on the text for reports."""
        return {"choose": self._loss_on(self.text.choose), "loss": self._loss_on(self.text.report)}

    @torch.no_grad()
    def _loss_on(self, text: Tensor) -> float:
        starts = torch.arange(0, len(text) - LENGTH, LENGTH)
        total = sum(len(one) * loss_of(self.module, batch(text, one)) for one in starts.split(8))
        return float(total) / len(starts)
