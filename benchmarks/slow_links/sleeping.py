"""A model that sleeps in place of computing, as a host does beside its GPU."""

import itertools
import time
from typing import Any

import torch
import torch.distributed as dist
from slow_links.language_model import GPT
from torch import Tensor, nn

from paropt_hpc.comm.network.emulated_link import sleep_until

BACKWARD = 2 / 3  # of a step


class Sleeper(nn.Module):
    """The parameters of a GPT, whose gradients are noise and arrive as in a backward pass."""

    def __init__(self, symbols: int, window_s: float, **sizes: int) -> None:
        super().__init__()
        self.weights = nn.ParameterList(GPT(symbols, **sizes).parameters())
        self._symbols, self._window_s = symbols, window_s
        self._starts = list(itertools.accumulate(map(torch.numel, self.weights), initial=0))
        self._draws = torch.Generator().manual_seed(dist.get_rank())
        self._noise = torch.randn(2 * self._starts[-1], generator=self._draws)

    def forward(self, x: Tensor) -> Tensor:
        """Return logits that mean nothing."""
        seconds, n = self._window_s * len(x), self._starts[-1]
        end, chain = time.perf_counter() + seconds, torch.zeros(())
        noise = self._noise[int(torch.randint(n, (), generator=self._draws)) :]
        for weight, start in zip(self.weights, self._starts, strict=False):
            gradient = noise[start : start + weight.numel()].view_as(weight)
            chain = _Late.apply(chain, weight, gradient, end - BACKWARD * seconds * start / n)
        return chain.expand(*x.shape, self._symbols)


class _Late(torch.autograd.Function):
    """Gives a weight its gradient at a fixed time, since a GPU does not wait for a busy host."""

    @staticmethod
    def forward(context: Any, chain: Tensor, _: Tensor, gradient: Tensor, due: float) -> Tensor:
        context.gradient, context.due = gradient, due
        return chain.clone()

    @staticmethod
    def backward(context: Any, chain: Tensor) -> tuple[Tensor, Tensor, None, None]:
        gradient = context.gradient.clone()
        sleep_until(context.due)
        return chain, gradient, None, None
