"""Launches kernels of `_cuda` or of NVRTC on PyTorch's current stream."""

import ctypes
import math
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.kernels.device import NEEDS_MEMORY, lacks_memory, located, numpy_dtype
from paropt_hpc.kernels.gpu.driver import MAX_PIECES
from paropt_hpc.torch.compression.plain_torch import TorchPasses
from paropt_hpc.torch.streams import current_stream

LETTERS = {torch.float32: "f", torch.float16: "e", torch.bfloat16: "E"}  # NumPy's
SWITCH_OFF = "PAROPT_CUDA_KERNELS=0 switches them off"


class KernelPasses(TorchPasses):
    """One launch for each pass, on the current stream."""

    max_pieces = MAX_PIECES

    def __init__(self, device: torch.device, kernels: Any) -> None:
        super().__init__(device)
        self._kernels, self._nothing = kernels, torch.empty(0, device=device)

    def encode(
        self, gradient: Any, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of a gradient, and update the residual."""
        self._launch("few_bits_encode", gradient, residual, square, bits, out)

    def combine(
        self, messages: Tensor, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of the mean of several, and update the residual of their owner."""
        if len(square):
            self._launch("few_bits_combine", messages, residual, square, bits, out)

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
        self._launch("few_bits_decode", messages, square, bits, rate, gradient, surge)

    def launch(self, argument: ctypes.Structure, blocks: int, *names: str) -> None:
        """Queue kernels of low-rank plus Top-k, unless they have no blocks."""
        for name in names if blocks else ():
            self._launch("low_rank_launch", name, blocks, bytes(argument), self._nothing)

    def _launch(self, name: str, *arguments: object) -> None:
        stream = current_stream(self._device).cuda_stream
        try:
            getattr(self._kernels, name)(*(self._described(one, stream) for one in arguments))
        except RuntimeError as error:
            raise RuntimeError(f"our CUDA kernels have failed ({error}); {SWITCH_OFF}") from error

    def _described(self, given: Any, stream: int) -> Any:
        """Return an argument with a `View` in the place of each vector."""
        if isinstance(given, list | tuple):
            return [self._described(one, stream) for one in given]
        if not isinstance(given, Tensor):
            return given
        if lacks_memory(given):
            raise TypeError(
                f"a gradient must have memory of its own, got a {type(given).__name__} without an "
                f"address; {NEEDS_MEMORY}"
            )
        fields = given.data_ptr(), (len(given),), numpy_dtype(given.dtype), True, True, stream
        return located(self._device.index or 0, fields)


def address(tensor: Tensor | None) -> int:
    """Return 0 for None."""
    return 0 if tensor is None else tensor.data_ptr()
