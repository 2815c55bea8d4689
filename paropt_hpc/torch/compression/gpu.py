"""Chooses what compresses on a device: our CUDA kernels, once they have matched the host.

They come from `_cuda` where that fits the GPU, else from NVRTC. The project's tests run them
only emulated, so each process checks them on its own GPU before it trusts them with a gradient.

The tests bound the work, without NCCL and whitening. A quantized chunk of up to 6.6 million entries
takes at most 12 launches, and 40 bytes of memory traffic per parameter. For GPT-2 at one bit, on
two or four nodes with one GPU each, the bounds are 1,000 operations per step, 60 per chunk, and 70
bytes per parameter. A byte counts once for each kernel that reads it and each that writes it.
"""

import functools
import os
from typing import Any

import torch

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.launcher import local_device
from paropt_hpc.errors import ConfigError, ParoptError
from paropt_hpc.kernels.device import cuda_module
from paropt_hpc.kernels.gpu.driver import DriverKernels
from paropt_hpc.kernels.nvrtc import Nvrtc
from paropt_hpc.torch.compression.cuda.check import check_kernels
from paropt_hpc.torch.compression.cuda.codec import KernelOperations
from paropt_hpc.torch.compression.cuda.launch import SWITCH_OFF, KernelPasses
from paropt_hpc.torch.compression.plain_torch import TorchOperations, TorchPasses
from paropt_hpc.torch.streams import streams_of


def passes_for(device: torch.device, comm: Communicator) -> tuple[TorchPasses, str]:
    """Return the passes of one kind for all ranks, and a line that says which; collective."""
    with comm.raise_on_all_ranks():
        reason = _why_not(device)
        try:
            if not reason:
                passes, origin = checked_kernels(device)
        except Exception as error:  # whatever it is, plain PyTorch can do the work
            reason = f"our CUDA kernels fail here: {' '.join(str(error).split())[:300]}"
            _check_alive(device, reason)
    reasons = comm.gather_texts(reason)
    if not any(reasons):
        return passes, f"our CUDA kernels encode the gradients ({origin}); {SWITCH_OFF}"
    rank, reason = next((rank, one) for rank, one in enumerate(reasons) if one)
    where = "" if len(set(reasons)) == 1 else f"on rank {rank}, "
    return TorchPasses(device), f"plain PyTorch encodes the gradients, more slowly: {where}{reason}"


def operations_for(device: torch.device, passes: TorchPasses) -> TorchOperations:
    """Return the operations of Top-k that go with some passes."""
    if isinstance(passes, KernelPasses):
        return KernelOperations(device, passes)
    return TorchOperations(device, passes)


def device_of(comm: Communicator) -> torch.device | None:
    """Select this rank's GPU, and return it; None if PyTorch has none on any rank. Collective."""
    if not comm.gather_scalars(torch.cuda.is_available()).all():
        return None
    number = local_device(comm, torch.cuda.device_count())
    torch.cuda.set_device(number)
    return torch.device("cuda", number)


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
def checked_kernels(device: torch.device) -> tuple[KernelPasses, str]:
    """Return the kernels and where they come from; raise unless all variants are right."""
    unfit = ""
    if (built := cuda_module()) is not None:
        try:
            return _checked(built, device, "built with the package")
        except Exception as error:  # as from a wheel for other GPUs, or for a newer driver
            unfit = str(error)
    try:
        nvrtc = Nvrtc(cuda_version(device) or 0)
        kernels = DriverKernels(nvrtc, device.index or 0)
        return _checked(kernels, device, f"compiled by NVRTC {nvrtc.version}")
    except Exception as error:
        if unfit:
            raise RuntimeError(f"with NVRTC, {error}; as built, {unfit}") from error
        raise


def _checked(kernels: Any, device: torch.device, origin: str) -> tuple[KernelPasses, str]:
    passes = KernelPasses(device, kernels)
    check_kernels(passes, device)
    return passes, f"{origin}, and checked"


def _check_alive(device: torch.device, reason: str) -> None:
    """Raise if the GPU has one of the errors after which CUDA refuses all further work."""
    try:
        streams_of(device).synchronize(device)
    except RuntimeError as error:
        raise ParoptError(
            f"{reason}; CUDA cannot recover from that, so start again with PAROPT_CUDA_KERNELS=0"
        ) from error
