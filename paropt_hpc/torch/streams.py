"""Where the work of a device is queued: on which stream, and by which thread."""

from collections.abc import Callable
from typing import Any

import torch


def streams_of(device: torch.device) -> Any:
    """Return the module with the streams of a device, such as ``torch.cuda``; None without any."""
    module = None if device.type == "cpu" else getattr(torch, device.type, None)
    return module if hasattr(module, "stream") and hasattr(module, "Stream") else None


def current_stream(device: torch.device) -> Any:
    """Return the stream that owns new tensors; freed, they are at once reused for its next ones."""
    module = streams_of(device)
    return module and module.current_stream(device)


def is_capturing(device: torch.device) -> bool:
    """Return whether a CUDA graph is recording the work of a device, which then must not wait."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def on_autograd_thread(device: torch.device, function: Callable[[], int]) -> int:
    """Call a function on the thread that runs the backward passes of a device."""
    if streams_of(device) is None:
        return function()
    results = []
    with torch.inference_mode(False), torch.enable_grad():
        loss = torch.zeros((), device=device, requires_grad=True).clone()
        loss.register_hook(lambda _: results.append(function()))
        loss.backward()
    return results[0]
