"""Batch normalisation over the batches of all ranks, or over small parts of a rank's batch.

Both have the parameters and buffers of ``nn.BatchNorm2d`` and load its saved state.
"""

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.torch.autoload import join_launcher
from paropt_hpc.torch.private_api import BatchNorm

__all__ = ["GhostBatchNorm", "SyncBatchNorm"]

join_launcher()

Reduce = Callable[[Tensor], None]


def _check(layer: BatchNorm, x: Tensor) -> None:
    """Raise unless the samples have as many features as the layer."""
    if x.ndim < 2 or x.shape[1] != layer.num_features:
        raise ValueError(
            f"expected samples of shape (batch, {layer.num_features}, ...), got {tuple(x.shape)}"
        )


class _Sum(torch.autograd.Function):
    """The sum over all ranks, in both passes: the losses of all ranks depend on it."""

    @staticmethod
    def forward(context: Any, own: Tensor, reduce: Reduce) -> Tensor:
        context.reduce = reduce
        total = own.clone()
        reduce(total)
        return total

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return _Sum.apply(gradient, context.reduce), None


class SyncBatchNorm(BatchNorm):
    """Normalize by mean and variance over the batches of all ranks.

    Works on CPUs, unlike ``torch.nn.SyncBatchNorm``. The result is that of one process with the
    whole batch, even if some ranks have more samples than others, or none. Each pass costs one
    all-reduce of two numbers per feature. Collective in training mode.

    Parameters
    ----------
    num_features : int
        Length of the second axis.
    process_group : torch.distributed.ProcessGroup, optional
        The ranks that train together; by default all. The training engine uses its own ranks.
    **options
        See ``nn.BatchNorm2d``.
    """

    _check_input_dim = _check
    sums_over_ranks = True

    @whole_numbers
    def __init__(
        self, num_features: int, *, process_group: dist.ProcessGroup | None = None, **options: Any
    ) -> None:
        super().__init__(num_features, **options)
        self.process_group = process_group

    @classmethod
    def convert_sync_batchnorm(
        cls, module: nn.Module, process_group: dist.ProcessGroup | None = None
    ) -> nn.Module:
        """Convert every ``nn.BatchNorm`` in a module to this class, in place; tensors are kept."""
        for layer in module.modules():
            if type(layer) in (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d):
                layer.__class__ = cls
                layer.process_group = process_group
        return module

    def reduce(self, sums: Tensor) -> None:
        """Sum over the ranks, in place; collective."""
        if dist.is_available() and dist.is_initialized():
            dist.all_reduce(sums, group=self.process_group)

    def forward(self, x: Tensor) -> Tensor:
        """Normalise samples of shape (batch, features, ...)."""
        _check(self, x)
        if not self.training and self.running_mean is not None:
            return super().forward(x)
        axes, shape = [0, *range(2, x.ndim)], [1, -1] + [1] * (x.ndim - 2)
        values = x.to(torch.promote_types(x.dtype, torch.float32))
        # Subtract the local mean first: squares of raw values would lose a small variance.
        origin = values.detach().mean(axes).nan_to_num()
        delta, offset = values - origin.view(shape), origin.double()
        rows = x.numel() // self.num_features
        first, second = (part.sum(axes, dtype=torch.float64) for part in (delta, delta.square()))
        own = first + rows * offset, second + offset * (2 * first + rows * offset)
        sums = _Sum.apply(torch.cat([*own, offset.new_tensor([rows])]), self.reduce)
        count = max(1.0, sums[-1].item())
        mean, squares = (sums[:-1] / count).chunk(2)
        variance = (squares - mean.square()).clamp(min=0)
        self._follow(mean.detach(), variance.detach() * count / max(1.0, count - 1))
        scale, shift = (variance + self.eps).rsqrt(), offset - mean
        y = (delta + shift.to(delta.dtype).view(shape)) * scale.to(delta.dtype).view(shape)
        if self.weight is not None:
            y = y * self.weight.view(shape)
        if self.bias is not None:
            y = y + self.bias.view(shape)
        return y.to(x.dtype)

    def _follow(self, mean: Tensor, variance: Tensor) -> None:
        """Update the running statistics with those of a batch."""
        if self.running_mean is None:
            return
        self.num_batches_tracked += 1
        weight = self.momentum
        if weight is None:  # the mean over all batches
            weight = 1 / float(self.num_batches_tracked)
        self.running_mean.lerp_(mean.to(self.running_mean.dtype), weight)
        self.running_var.lerp_(variance.to(self.running_var.dtype), weight)


class GhostBatchNorm(BatchNorm):
    """Normalize small parts of a rank's batch, each by itself; no communication.

    This keeps the noise of small batches where the whole one is large (E. Hoffer, I. Hubara,
    D. Soudry, "Train longer, generalize better", NeurIPS 2017, algorithm 1).

    Parameters
    ----------
    num_features : int
        Length of the second axis.
    batch : int
        Approximate number of samples in a part; at least 2.
    **options
        See ``nn.BatchNorm2d``.
    """

    _check_input_dim = _check

    @whole_numbers
    def __init__(self, num_features: int, batch: int = 16, **options: Any) -> None:
        super().__init__(num_features, **options)
        if batch < 2:
            raise ConfigError(f"a part of a batch must have at least 2 samples, got {batch}")
        self.batch = batch

    def forward(self, x: Tensor) -> Tensor:
        """Normalise samples of shape (batch, features, ...)."""
        by_batch = self.training or self.running_mean is None
        if by_batch and x.numel() >= 2 * self.num_features:  # fewer have no variance
            normalise, parts = super().forward, max(1, len(x) // self.batch)
            return torch.cat([normalise(part) for part in x.tensor_split(parts)])
        statistics = self.running_mean, self.running_var
        return functional.batch_norm(x, *statistics, self.weight, self.bias, eps=self.eps)
