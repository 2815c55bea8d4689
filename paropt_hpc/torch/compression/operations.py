"""The operations of `paropt_hpc.exchange.low_rank` and of whitening in PyTorch, for any device.

All matrices of one shape, and all blocks of a range, go through each operation together. None
makes the host wait.
"""

import functools
import zlib
from collections.abc import Iterable, Sequence
from itertools import accumulate, product
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.exchange.low_rank.operations import Operations
from paropt_hpc.exchange.low_rank.plan import Stack
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.subspace import random_basis
from paropt_hpc.torch._private import assert_later
from paropt_hpc.torch.block_records import records
from paropt_hpc.torch.compression.passes import TorchPasses, spread

DAMAGED = "a message of compress_gradients is damaged; check the network"


class TorchOperations(Operations):
    """Coefficients and small parameters are quantized by `passes`, which may be our kernels."""

    xp = torch
    total = staticmethod(functools.partial(torch.sum, dim=-1, keepdim=True))

    def __init__(self, device: torch.device, passes: TorchPasses) -> None:
        self._device, self.encode, self.decode = device, passes.encode, passes.decode

    def product(self, first: Tensor, second: Tensor) -> Tensor:
        """Return ``first @ second``; with ``out``, a script's autocast leaves it in float32."""
        out = first.new_empty(*first.shape[:-1], second.shape[-1])
        return torch.matmul(first, second, out=out)

    def orthonormalize(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return an orthonormal basis, and the distance of each row from those before."""
        basis, triangle = torch.linalg.qr(rows.mT)
        norms = triangle.diagonal(0, -2, -1)[..., None]
        return torch.where(norms < 0, -basis.mT, basis.mT), norms.abs()

    def placed(self, array: Any) -> Tensor:
        """Return an array or a tensor on the device."""
        return torch.as_tensor(array).to(self._device)

    def zeros(self, shape: int | tuple[int, ...], dtype: str = "float32") -> Tensor:
        """Return a new tensor."""
        kind = torch.bfloat16 if dtype == "uint16" else getattr(torch, dtype.rpartition(".")[2])
        return torch.zeros(shape, dtype=kind, device=self._device)

    def empty(self, n: int, dtype: str = "float32") -> Tensor:
        """Return a new vector, without a launch."""
        return torch.empty(n, dtype=getattr(torch, dtype), device=self._device)

    def joined(self, pieces: Sequence[Tensor]) -> Tensor:
        """Return a copy of some vectors as one, in float32."""
        return torch.cat(list(pieces), out=pieces[0].new_empty(sum(map(len, pieces)))).float()

    def spread(self, vector: Tensor, pieces: Sequence[Tensor]) -> None:
        """Copy a vector into consecutive pieces."""
        if pieces:
            spread(vector.to(pieces[0].dtype), pieces)

    def select(self, values: Tensor, spans: list[int], code: Code, out: Tensor) -> None:
        """Move the largest entries of each block into a message."""
        out.copy_(records.encode(values, _spans(spans, code), code, 0)[0])

    def add(self, values: Tensor, spans: list[int], code: Code, messages: Sequence[Tensor]) -> None:
        """Add the entries of some messages, in their order."""
        valid = records.add(values, torch.stack(list(messages)), _spans(spans, code), code)
        self.require(valid, DAMAGED)

    def require(self, condition: Tensor, text: str) -> None:
        """Let the device stop with this text unless a condition holds."""
        assert_later(condition, text)

    def fingerprint(self, stacks: Iterable[Stack]) -> int:
        """Return a checksum that differs between devices that round these shapes differently."""
        crc = 0
        for (_, m, n, *ranks), count in product(stacks, (1, 2)):  # a batch may take other kernels
            rank = max(1, *ranks)
            left, right = (self.placed(random_basis(rank, k)).repeat(count, 1, 1) for k in (m, n))
            x = self.product(left.mT, right).abs_().sqrt_()
            images = self.product(left, x), self.product(right, x.mT)
            for one in self.total(x), *(self.orthonormalize(one)[0] for one in images):
                crc = zlib.crc32(one.cpu().numpy().tobytes(), crc)
        return crc


def _spans(lengths: list[int], code: Code) -> tuple[records.Span, ...]:
    starts, places = (accumulate(one, initial=0) for one in (lengths, map(code.nbytes, lengths)))
    return tuple(map(records.Span, starts, lengths, places, [0] * len(lengths)))
