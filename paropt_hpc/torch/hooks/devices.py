"""Tensors as the arrays that kernels take: of NumPy or, on a GPU, of CuPy."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

from paropt_hpc.kernels import device


def as_array(tensor: torch.Tensor) -> Any:
    """View a tensor as an array on the same device."""
    return tensor.numpy() if tensor.is_cpu else device.cupy().asarray(tensor)


@dataclass
class _Stream:
    """The CUDA stream protocol, which the streams of PyTorch 2.8 lack."""

    handle: int

    def __cuda_stream__(self) -> tuple[int, int]:
        return 0, self.handle


@contextlib.contextmanager
def working_on(place: torch.device) -> Iterator[None]:
    """Run kernels on a device's current stream in torch, after the work that fills a bucket."""
    if place.type == "cpu":
        yield
        return
    cuda, handle = device.cupy().cuda, torch.cuda.current_stream(place).cuda_stream
    wrap = getattr(cuda.Stream, "from_external", None)  # from CuPy 14 on
    with cuda.Device(place.index), wrap(_Stream(handle)) if wrap else cuda.ExternalStream(handle):
        yield
