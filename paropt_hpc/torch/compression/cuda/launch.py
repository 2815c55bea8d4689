"""Launches kernels of `_cuda` or of NVRTC on PyTorch's current stream."""

import ctypes
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.kernels.device import NEEDS_MEMORY, lacks_memory
from paropt_hpc.kernels.few_bits import ROW, nbytes
from paropt_hpc.torch.compression.plain_torch import TorchPasses
from paropt_hpc.torch.streams import current_stream

LETTERS = {torch.float32: "f", torch.float16: "e", torch.bfloat16: "E"}  # NumPy's
SWITCH_OFF = "PAROPT_CUDA_KERNELS=0 switches them off"


class KernelPasses(TorchPasses):
    """One launch for each pass, on the current stream; a gradient is a list of one tensor."""

    def __init__(self, device: torch.device, kernels: Any) -> None:
        super().__init__(device)
        self._kernels = kernels

    def encode(
        self, gradient: Any, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of a gradient, and update the residual."""
        state = address(residual), square.data_ptr()
        self._launch("few_bits_encode", *_described(gradient), *state, bits, out.data_ptr())

    def combine(
        self, messages: Tensor, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of the mean of several, and update the residual of their owner."""
        if rows := len(square) // ROW:
            arrived = messages.data_ptr(), len(messages) // len(out)
            state = address(residual), square.data_ptr()
            self._launch("few_bits_combine", *arrived, *state, rows, bits, out.data_ptr())

    def decode(
        self,
        messages: Tensor,
        square: Tensor,
        bits: int,
        rate: float,
        gradient: Any,
        *,
        surge: float = math.inf,
    ) -> None:
        """Overwrite `gradient` with the mean of the messages, and update the square."""
        arrived = messages.data_ptr(), len(messages) // nbytes(len(square), bits)
        self._launch(
            "few_bits_decode", *arrived, square.data_ptr(), bits, rate, surge, *_described(gradient)
        )

    def launch(self, argument: ctypes.Structure, blocks: int, *names: str) -> None:
        """Queue kernels of low-rank plus Top-k, unless they have no blocks."""
        for name in names if blocks else ():
            self._launch("low_rank_launch", name, blocks, bytes(argument), self._device.index or 0)

    def _launch(self, name: str, *arguments: object) -> None:
        stream = current_stream(self._device).cuda_stream
        try:
            getattr(self._kernels, name)(*arguments, stream)
        except RuntimeError as error:
            raise RuntimeError(f"our CUDA kernels have failed ({error}); {SWITCH_OFF}") from error


def _described(gradient: Sequence[Tensor]) -> tuple[str, int, int]:
    """Return the type, the address and the length of a gradient in one piece."""
    (vector,) = gradient
    if lacks_memory(vector):
        raise TypeError(
            f"a gradient must have memory of its own, got a {type(vector).__name__} without an "
            f"address; {NEEDS_MEMORY}"
        )
    return LETTERS[vector.dtype], vector.data_ptr(), len(vector)


def address(tensor: Tensor | None) -> int:
    """Return 0 for None."""
    return 0 if tensor is None else tensor.data_ptr()
