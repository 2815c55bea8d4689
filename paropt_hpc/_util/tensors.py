"""CPU tensors as NumPy arrays that share their memory."""

from collections.abc import Callable, Sequence
from typing import Any

import ml_dtypes
import numpy as np
import torch
from numpy.typing import NDArray


def as_array(tensor: torch.Tensor) -> NDArray[Any]:
    """View a contiguous tensor as an array of the same dtype; no copy."""
    if tensor.requires_grad:
        tensor = tensor.detach()
    if tensor.dtype is torch.bfloat16:
        return tensor.view(torch.int16).numpy().view(ml_dtypes.bfloat16)
    return tensor.numpy()


def as_bytes(tensor: torch.Tensor) -> NDArray[np.uint8]:
    """View a contiguous tensor of any dtype as a vector of bytes; no copy."""
    if tensor.numel() == 0:
        return np.empty(0, np.uint8)
    return tensor.detach().reshape(-1).view(torch.uint8).numpy()


def byte_counts(tensor: torch.Tensor, rows: Sequence[int], size: int) -> list[int]:
    """Return the bytes of each rank's part of a tensor."""
    if not rows:
        if tensor.numel() and tensor.shape[0] % size:
            raise RuntimeError(
                f"the first dimension must be a multiple of {size} ranks, got {tensor.shape[0]}; "
                "pass split sizes"
            )
        return [tensor.nbytes // size] * size
    if sum(rows) != tensor.shape[0]:
        raise RuntimeError(
            f"split sizes must add up to the first dimension, {tensor.shape[0]}, got {list(rows)}"
        )
    row = tensor.nbytes // tensor.shape[0] if tensor.shape[0] else 0
    return [count * row for count in rows]


def in_place(tensor: torch.Tensor, call: Callable[[torch.Tensor], object]) -> None:
    """Let `call` write into a tensor; if it is not contiguous, through a copy."""
    tensor = tensor.detach()
    if tensor.is_contiguous():
        call(tensor)
    else:
        copy = tensor.contiguous()
        call(copy)
        tensor.copy_(copy)
