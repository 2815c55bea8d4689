"""Copies between host and device: many tensors in one copy, through pinned memory.

Each copy to the host waits for all work that the device has queued, so they must be few.
"""

import contextlib
from collections.abc import Sequence

import torch
from torch import Tensor

HOST = torch.device("cpu")


def pinned(nbytes: int) -> Tensor:
    """Return bytes that a device reads and writes directly; PyTorch keeps and reuses them."""
    with contextlib.suppress(RuntimeError):  # this kind of device has no such memory
        return torch.empty(nbytes, dtype=torch.uint8, device=HOST, pin_memory=True)
    return torch.empty(nbytes, dtype=torch.uint8, device=HOST)


def to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors on the host; those that are there already are not copied."""
    return moved(tensors, HOST)


def moved(tensors: Sequence[Tensor], target: torch.device) -> list[Tensor]:
    """Return the tensors on `target`, by one copy from each other device."""
    found = list(tensors)
    for device in dict.fromkeys(one.device for one in tensors if one.device != target):
        # Wide types first, so that each tensor is aligned in the packet.
        own = [at for at, one in enumerate(tensors) if one.device == device]
        own.sort(key=lambda at: -tensors[at].element_size())
        pieces = [bytes_of(tensors[at]) for at in own]
        packet = _copied(pieces, target)
        for at, piece in zip(own, packet.split([len(one) for one in pieces]), strict=True):
            found[at] = piece.view(tensors[at].dtype).view(tensors[at].shape)
    return found


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor, in the order of its indices; no copy if it is contiguous."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _copied(pieces: list[Tensor], target: torch.device) -> Tensor:
    nbytes = sum(map(len, pieces))
    if pieces[0].is_cpu:
        return torch.cat(pieces, out=pinned(nbytes)).to(target, non_blocking=True)
    packet = pieces[0] if len(pieces) == 1 else torch.cat(pieces)
    return pinned(nbytes).copy_(packet) if target == HOST else packet.to(target)
