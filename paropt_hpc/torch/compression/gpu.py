"""The passes on an NVIDIA GPU: our CUDA kernels, once they have given the bits of plain PyTorch.

They come from `_cuda` where that is built, and otherwise from NVRTC. The project's tests run them
only emulated, so each process checks them on its own GPU before it trusts them with a gradient.
"""

import functools
import itertools
import math
import os
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, ParoptError
from paropt_hpc.exchange.few_bits import SURGE, WITH_FEEDBACK
from paropt_hpc.kernels.cuda_driver import DriverKernels
from paropt_hpc.kernels.device import cuda_module
from paropt_hpc.kernels.few_bits import BITS, ROW, nbytes, padded
from paropt_hpc.kernels.nvrtc import Nvrtc
from paropt_hpc.torch.compression import lanes
from paropt_hpc.torch.compression.passes import TorchPasses

_LETTERS = {torch.float32: "f", torch.float16: "e", torch.bfloat16: "E"}  # NumPy's
_SWITCH_OFF = "PAROPT_CUDA_KERNELS=0 switches them off"
_MAX_WARPS = 64  # that the kernels start on a multiprocessor
_CHECKED_ENTRIES = 9 * ROW + 7  # more than one block of threads, and a last row that is not full


class KernelPasses(TorchPasses):
    """One launch for each pass, on the current stream; a gradient is a list of one tensor."""

    def __init__(self, device: torch.device, kernels: Any) -> None:
        super().__init__(device)
        self._kernels, self._streams = kernels, lanes.streams_of(device)

    def encode(
        self, gradient: Any, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of a gradient, and update the residual."""
        state = _address(residual), square.data_ptr()
        self._launch("encode", *_described(gradient), *state, bits, out.data_ptr())

    def combine(
        self, messages: Tensor, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of the mean of several, and update the residual of their owner."""
        if rows := len(square) // ROW:
            arrived = messages.data_ptr(), len(messages) // len(out)
            state = _address(residual), square.data_ptr()
            self._launch("combine", *arrived, *state, rows, bits, out.data_ptr())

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
            "decode", *arrived, square.data_ptr(), bits, rate, surge, *_described(gradient)
        )

    def _launch(self, name: str, *arguments: object) -> None:
        stream = self._streams.current_stream(self._device).cuda_stream
        try:
            getattr(self._kernels, f"few_bits_{name}")(*arguments, stream)
        except RuntimeError as error:
            raise RuntimeError(f"our CUDA kernels have failed ({error}); {_SWITCH_OFF}") from error


def passes_for(device: torch.device, comm: Communicator) -> tuple[TorchPasses, str]:
    """Return the passes of one kind for all ranks, and a line that says which; collective.

    Raises
    ------
    ParoptError
        On all ranks, if the check has left a GPU unusable.
    """
    with comm.raise_on_all_ranks():
        reason = _why_not(device)
        try:
            if not reason:
                passes, origin = _checked_kernels(device)
        except Exception as error:  # whatever it is, plain PyTorch can do the work
            reason = f"our CUDA kernels fail here: {' '.join(str(error).split())[:300]}"
            _check_alive(device, reason)
    gathered = comm.allgather_bytes(np.frombuffer(reason.encode(), np.uint8))
    reasons = [bytes(one).decode() for one in gathered]
    if not any(reasons):
        return passes, f"our CUDA kernels encode the gradients ({origin}); {_SWITCH_OFF}"
    rank, reason = next((rank, one) for rank, one in enumerate(reasons) if one)
    where = "" if len(set(reasons)) == 1 else f"on rank {rank}, "
    return TorchPasses(device), f"plain PyTorch encodes the gradients, more slowly: {where}{reason}"


def cuda_version(device: torch.device) -> int | None:
    """Return PyTorch's major version of CUDA; None unless the device is an NVIDIA GPU."""
    built_for = torch.version.cuda  # None with ROCm, whose devices are called "cuda" too
    return int(built_for.partition(".")[0]) if device.type == "cuda" and built_for else None


def _why_not(device: torch.device) -> str:
    value = os.environ.get("PAROPT_CUDA_KERNELS") or "1"
    if value not in ("0", "1"):
        raise ConfigError(f"PAROPT_CUDA_KERNELS must be 0 or 1, got {value!r}; correct or unset it")
    if cuda_version(device) is None:
        return "our CUDA kernels need an NVIDIA GPU"
    return "PAROPT_CUDA_KERNELS is 0" if value == "0" else ""


@functools.cache
def _checked_kernels(device: torch.device) -> tuple[KernelPasses, str]:
    """Return the kernels and where they come from; raise unless all variants are right."""
    kernels: Any = cuda_module()
    origin = "built with the package"
    if kernels is None:
        nvrtc = Nvrtc(cuda_version(device) or 0)
        kernels, origin = (
            DriverKernels(nvrtc, device.index or 0),
            f"compiled by NVRTC {nvrtc.version}",
        )
    # Plain PyTorch runs on the host here, where the tests hold it to the reference.
    passes, host = KernelPasses(device, kernels), torch.device("cpu")
    for bits, dtype in itertools.product(BITS, _LETTERS):
        found = _results(passes, device, bits, dtype)
        expected = _results(TorchPasses(host), host, bits, dtype)
        for (name, own), (_, plain) in zip(found, expected, strict=True):
            if not torch.allclose(own.cpu().float(), plain.float(), 0, 0, equal_nan=True):
                raise ParoptError(f"{name} differs from plain PyTorch at {bits} bits for {dtype}")
    _check_long_vector(passes, device)
    return passes, f"{origin}, and checked"


def _check_long_vector(passes: KernelPasses, device: torch.device) -> None:
    """Raise unless copies of a row give equal results, where each warp takes several rows."""
    multiprocessors = lanes.streams_of(device).get_device_properties(device).multi_processor_count
    rows = multiprocessors * _MAX_WARPS + 1
    gradient = _hard_gradients()[0, 0, :ROW].to(device).repeat(rows)
    square, size = passes.zeros(len(gradient)), nbytes(len(gradient), 4)
    message, combined = passes.buffer(0, size), passes.buffer(1, size)
    passes.encode([gradient], None, square, 4, message)
    passes.combine(message, None, square, 4, combined)
    passes.decode(combined, square, 4, 0.3, [gradient])
    if not all((one.view(rows, -1) == one.view(rows, -1)[0]).all() for one in (gradient, square)):
        raise ParoptError("equal rows of a long vector give different results")


def _results(
    passes: TorchPasses, device: torch.device, bits: int, dtype: torch.dtype
) -> Iterator[tuple[str, Tensor]]:
    """Yield all that the passes write in three steps of two ranks, with the name of the pass."""
    n, size = padded(_CHECKED_ENTRIES), nbytes(_CHECKED_ENTRIES, bits)
    square, messages, combined = passes.zeros(n), passes.buffer(0, 3 * size), passes.buffer(1, size)
    *residuals, owned = (passes.zeros(n) if bits in WITH_FEEDBACK else None for _ in range(3))
    messages.zero_()  # the third stays so: a sum of three numbers would depend on their order
    for step, gradients in enumerate(_hard_gradients().to(dtype).to(device)):
        for gradient, residual, out in zip(gradients, residuals, messages.chunk(3), strict=False):
            passes.encode([gradient], residual, square, bits, out)
        yield from (("encode", one) for one in (messages, *residuals) if one is not None)
        passes.combine(messages, owned, square, bits, combined)
        yield from (("combine", one) for one in (combined, owned) if one is not None)
        passes.decode(
            combined if step % 2 else messages, square, bits, 0.3, [gradients[0]], surge=SURGE
        )
        yield from (("decode", one) for one in (gradients[0], square))


def _hard_gradients() -> Tensor:
    """Return gradients for three steps and two ranks, with zeros, outliers and sudden changes."""
    generator = torch.Generator().manual_seed(0)  # the script's random numbers stay as they are
    shape = 3, 2, _CHECKED_ENTRIES
    values = torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu") ** 3
    values[:, :, 100:300] = 0
    values[2, :, 4 * ROW : 6 * ROW] /= 1000
    values[1, :, 6 * ROW : 8 * ROW] *= 30
    values[2, 0, 400], values[2, 1, 600], values[2, 1, 800] = math.nan, math.inf, 6e4
    return values


def _check_alive(device: torch.device, reason: str) -> None:
    """Raise if the GPU has one of the errors after which CUDA refuses all further work."""
    try:
        lanes.streams_of(device).synchronize(device)
    except RuntimeError as error:
        raise ParoptError(
            f"{reason}; CUDA cannot recover from that, so start again with PAROPT_CUDA_KERNELS=0"
        ) from error


def _described(gradient: list[Tensor]) -> tuple[str, int, int]:
    (vector,) = gradient
    return _LETTERS[vector.dtype], vector.data_ptr(), len(vector)


def _address(residual: Tensor | None) -> int:
    return 0 if residual is None else residual.data_ptr()
