"""Whether the state for arrays on a GPU is there too or on the host, and copies between the two."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, like, to_host
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.memory import memory_of

_VARIABLE = "PAROPT_GPU_STATE"


def stays_on_gpu(comm: Communicator, near: Array | None, nbytes: int, owner: str) -> bool:
    """Return whether all ranks can keep so many bytes on their GPU, and connect them; collective.

    `near` is an array on that GPU, or None. The state may take half of the free memory: the rest is
    for the activations, which the program may not have allocated yet.
    """
    from paropt_hpc.comm.gpu.route_choice import connect

    asked = os.environ.get(_VARIABLE, "")
    if not on_any_rank(comm, near is not None):
        return False
    if needs_host(comm, "" if near is None else device.why_none()):
        return False
    if on_any_rank(comm, asked not in ("", "0", "1")):
        wrong = next(one for one in comm.gather_texts(asked) if one not in ("", "0", "1"))
        raise on_every_rank(ConfigError(f"{_VARIABLE} must be 0 or 1, got {wrong!r}; or unset it"))
    if on_any_rank(comm, near is None or asked == "0"):
        return False
    gpu = device.number_of(device.view(near))
    has_room = fits(comm, gpu, 0 if asked else 2 * nbytes)
    obstacle = f"{nbytes / 1e6:,.1f} MB are more than half of the GPU's free memory"
    obstacle = _why_no_kernels(gpu) if has_room else obstacle
    if not on_any_rank(comm, bool(obstacle)):
        connect(comm.transport, near)
        return True
    obstacles = comm.gather_texts(obstacle)
    if comm.rank == 0:
        rank = next(rank for rank, text in enumerate(obstacles) if text)
        logging.getLogger(__name__).warning(
            "paropt: %s keeps its state on the host, and copies the arrays in every step: on rank "
            "%d, %s; %s=0 silences this",
            owner,
            rank,
            obstacles[rank],
            _VARIABLE,
        )
    return False


def needs_host(comm: Communicator, reason: str) -> bool:
    """Return whether any rank has a reason why it cannot use its GPU, and say so; collective."""
    if not on_any_rank(comm, bool(reason)):
        return False
    reason = next(filter(None, comm.gather_texts(reason)))
    if comm.rank == 0 and os.environ.get(_VARIABLE) != "0":
        _warn_once(reason)
    return True


@cache
def _warn_once(reason: str) -> None:
    logging.getLogger(__name__).warning(
        "paropt: the arrays on the GPU are copied through the host in every step, which is slow, "
        "because %s; %s=0 silences this",
        reason,
        _VARIABLE,
    )


def on_any_rank(comm: Communicator, fact: bool) -> bool:
    """Return whether it is true on any rank; collective, and not counted as traffic."""
    if comm.size == 1:
        return fact
    comm.transport.begin()
    with comm.transport.guard:
        return comm.transport.on_any_rank(fact)


def connected(comm: Communicator, near: Array | None) -> bool:
    """Connect the GPUs if all ranks pass an array on theirs, and return whether so; collective."""
    from paropt_hpc.comm.gpu.route_choice import connect

    if on_any_rank(comm, near is None):
        return False
    connect(comm.transport, near)  # later, only some ranks may call at a time
    return True


def common_module(comm: Communicator, xp: Any) -> Any:
    """Return the array module `xp` if that of all ranks is on a GPU, else NumPy; collective."""
    return xp if connected(comm, None if xp is np else xp.empty(1, np.uint8)) else np


def fits(comm: Communicator, gpu: int, nbytes: int) -> bool:
    """Return whether a GPU has so many free bytes for each rank that uses it; collective."""
    free = device.free_bytes(gpu)  # before any rank goes on to allocate
    own = np.array([int(kernels.device_info(gpu)[-1], 16) % (2**63 - 1), nbytes], np.int64)
    comm.transport.begin()
    with comm.transport.guard:
        gpus, needs = comm.transport.gather_rows(own).T
    return bool(needs[gpus == own[0]].sum() <= free)


def _why_no_kernels(gpu: int) -> str:
    try:  # `_cuda` may be built for other GPUs, which can still copy
        memory_of(one := DeviceArray(1, np.float32, gpu)).kernels().keep_finite(one)
    except (RuntimeError, ConfigError) as error:
        return f"our kernels do not run ({error})"
    return ""


def _is_contiguous_on(array: Array, gpu: int) -> bool:
    return device.gpu_of(array) == gpu and device.view(array).contiguous


def write(values: Array | None, state: Array) -> None:
    """Copy an array of any memory, or zeros for None, to a vector of NumPy or a `DeviceArray`."""
    if isinstance(state, np.ndarray):
        state[:] = 0 if values is None else to_host(values)
    elif values is None:
        device.clear(state)
    else:
        state[:] = values if _is_contiguous_on(values, state.number) else to_host(values)


@contextmanager
def on_gpu(array: Array, gpu: int) -> Iterator[DeviceArray]:
    """Yield a contiguous vector on this GPU; if it is a copy, write it back at the end."""
    if _is_contiguous_on(array, gpu):
        yield device.vector(array)
        return
    write(array, copy := DeviceArray(array.size, array.dtype, gpu))
    yield copy
    array[:] = like(device.as_host(copy), array)
