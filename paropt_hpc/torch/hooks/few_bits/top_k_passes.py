"""The passes of `paropt_hpc.exchange.top_k` in plain PyTorch, for any device.

All matrices of one shape, and all blocks of a range, go through each operation together. None
makes the host wait.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.exchange.top_k.passes import TopKPasses
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.reference_scaling import LIMIT
from paropt_hpc.kernels.scaling import Sides
from paropt_hpc.torch._private import assert_later
from paropt_hpc.torch.hooks.few_bits.passes import TorchPasses, spread
from paropt_hpc.torch.periodic_sync.device import records


class TorchTopKPasses(TopKPasses):
    """Coefficients and small parameters are rounded by `rounding`, which may be our kernels."""

    xp = torch

    def __init__(self, device: torch.device, rounding: TorchPasses) -> None:
        self._device, self.encode, self.decode = device, rounding.encode, rounding.decode

    def placed(self, array: Any) -> Tensor:
        """Return a copy of an array on the device."""
        return torch.from_numpy(array).to(self._device)

    def zeros(self, shape: int | tuple[int, ...], dtype: str = "float32") -> Tensor:
        """Return a new tensor."""
        kind = torch.bfloat16 if dtype == "uint16" else getattr(torch, dtype.rpartition(".")[2])
        return torch.zeros(shape, dtype=kind, device=self._device)

    def scratch(self, n: int) -> Tensor:
        """Return n numbers; PyTorch's allocator keeps their memory."""
        return torch.empty(n, dtype=torch.float32, device=self._device)

    def spread(self, vector: Tensor, pieces: Sequence[Tensor]) -> None:
        """Copy a vector into consecutive pieces."""
        if pieces:
            spread(vector.to(pieces[0].dtype), pieces)

    def magnitudes(self, gradients: Sequence[Tensor], m: int, n: int) -> Sides:
        """Return the sums of the magnitudes in each row and in each column."""
        x = torch.cat(list(gradients)).abs_().view(-1, m, n)
        return x.sum(2, dtype=torch.float32), x.sum(1, dtype=torch.float32)

    def accumulate(
        self, residual: Tensor, kept: Sides, gradients: Sequence[Tensor], added: Sides
    ) -> None:
        """Add the scaled gradients to the scaled residual."""
        fresh = _scaled(torch.cat(list(gradients)).view_as(residual).float(), added)
        _scaled(residual, kept).add_(fresh.nan_to_num_(0)).nan_to_num_(0).clamp_(-LIMIT, LIMIT)

    def scale(self, values: Tensor, factors: Sides, gradients: Sequence[Tensor]) -> Sides:
        """Overwrite the gradients with the scaled values, and return their magnitudes."""
        scaled = (values * factors[0][:, :, None]).mul_(factors[1][:, None])
        saturates = gradients[0].dtype == torch.float16
        self.spread((scaled.clamp_(-65504, 65504) if saturates else scaled).view(-1), gradients)
        return scaled.abs_().sum(2), scaled.sum(1)

    def thin_product(self, matrices: Tensor, thin: Tensor) -> Tensor:
        """Return ``matrices @ thin``."""
        return matrices @ thin

    def subtract_product(self, matrices: Tensor, first: Tensor, second: Tensor) -> None:
        """Subtract ``first @ second``."""
        matrices.baddbmm_(first, second, alpha=-1)

    def select(self, values: Tensor, code: Code, out: Tensor) -> None:
        """Move the largest entries of each block into a message."""
        out.copy_(records.encode(values, _whole(values), code, 0)[0])

    def add(self, values: Tensor, messages: Sequence[Tensor], code: Code) -> None:
        """Add the entries of some messages, in their order."""
        valid = records.add(values, torch.stack(list(messages)), _whole(values), code)
        self.require(valid, "a message of compress_gradients is damaged; check the network")

    def require(self, condition: Tensor, text: str) -> None:
        """Let the device stop with this text unless a condition holds."""
        assert_later(condition, text)


def _scaled(x: Tensor, factors: Sides) -> Tensor:
    return x.mul_(factors[0][:, :, None]).mul_(factors[1][:, None])


def _whole(values: Tensor) -> tuple[records.Span]:
    return (records.Span(0, len(values), 0, 0),)
