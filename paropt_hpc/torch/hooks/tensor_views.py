"""How a hook's compressor sees tensors, and the stream on which it works."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.compress import Compressor, Quantize, TopK
from paropt_hpc.kernels import device


class Views:
    """Arrays for our kernels alone."""

    def of(self, tensor: Tensor) -> Any:
        """View a vector as an array on the same device."""
        return tensor.numpy() if tensor.is_cpu else self._on_gpu(tensor)

    def working_on(self, tensor: Tensor) -> contextlib.AbstractContextManager[object]:
        """Return a block in which the compressor works on PyTorch's current stream."""
        return contextlib.nullcontext() if tensor.is_cpu else self._on_stream(tensor)

    def _on_gpu(self, tensor: Tensor) -> Any:
        return device.vector(tensor)

    def _on_stream(self, tensor: Tensor) -> contextlib.AbstractContextManager[object]:
        return device.step(tensor)


class _CupyViews(Views):
    def _on_gpu(self, tensor: Tensor) -> Any:
        return device.cupy().asarray(tensor)

    @contextlib.contextmanager
    def _on_stream(self, tensor: Tensor) -> Iterator[None]:
        cuda, handle = device.cupy().cuda, torch.cuda.current_stream(tensor.device).cuda_stream
        wrap = getattr(cuda.Stream, "from_external", None)  # from CuPy 14 on
        with (
            cuda.Device(tensor.device.index),
            wrap(_Stream(handle)) if wrap else cuda.ExternalStream(handle),
        ):
            yield


@dataclass
class _Stream:
    """The CUDA stream protocol, which the streams of PyTorch 2.8 lack."""

    handle: int

    def __cuda_stream__(self) -> tuple[int, int]:
        return 0, self.handle


def views_for(compressor: Compressor) -> Views:
    """Return those of a compressor; any but these two may use the operators of CuPy."""
    return Views() if type(compressor) in (TopK, Quantize) else _CupyViews()
