"""The user's arrays on one GPU as a vector there: one kernel packs them, and one unpacks them."""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import DeviceArray, View
from paropt_hpc.kernels.memory import memory_of
from paropt_hpc.train._placement import on_any_rank, stays_on_gpu

Forms = Sequence[tuple[tuple[int, ...], np.dtype[Any]]]

_COMPRESSION_VECTORS = 4  # about: the packed one, the residual, messages and scratch memory


class DevicePacking:
    """A vector on the GPU of the array `near`, from the allocator of its library.

    Attributes
    ----------
    gpu : int
    xp : module
        In which an exchange keeps its state. Exact means and gossip need no CuPy.
    """

    def __init__(self, near: Any, forms: Forms, dtype: Any, xp: Any, *, via_host: bool) -> None:
        self.gpu, self.xp = device.gpu_of(near), xp
        self._forms, self._kernels = list(forms), memory_of(near).kernels()
        self._size, self._dtype = _size_of(forms), np.dtype(dtype)
        self._model = device.empty(1, dtype, near)  # keeps no array of the user alive
        self._host = device.pinned(self._size, dtype, device.view(near)) if via_host else None

    @cached_property
    def _memory(self) -> DeviceArray:
        memory = device.vector(device.empty(self._size, self._dtype, self._model))
        device.synchronize(device.view(memory))  # a pool orders its reuse on this stream only
        return memory

    def joined(self, given: list[Any]) -> DeviceArray:
        """Return the values of the first call's arrays as one vector to read."""
        if len(given) == 1 and self._forms[0][1] == self._dtype:
            return device.vector(given[0])
        self._kernels.pack(given, self._memory)
        return self._memory

    def pack(
        self, given: list[Any], out: list[Any] | None
    ) -> tuple[Array, Callable[[], list[Any]]] | None:
        """Return the vector, and a function that copies it to `out` or to new arrays.

        The result is None unless all arrays are contiguous on this GPU, and of the known forms.
        """
        if (sources := self._views(given)) is None:
            return None
        results = list(map(device.empty_like, given)) if out is None else out
        targets = sources if out is given else self._views(results)
        if targets is None or not all(one.writable for one in targets):
            return None
        in_place = len(given) == 1 and self._can_work_in(targets[0], sources[0])
        vector = device.vector(results[0] if in_place else self._memory, targets[0].stream)
        if not (in_place and sources == targets):
            self._kernels.pack(sources, vector)
        working = self._lend(vector)

        def unpack() -> list[Any]:
            self._take_back(working, vector)
            if not in_place:
                self._kernels.unpack(vector, targets)
            device.synchronize(device.view(vector))
            return results

        return working, unpack

    def through_host(self, source: Array, target: Array) -> tuple[Array, Callable[[], object]]:
        """As `pack`, for the host's vectors of other arrays; the other ranks notice nothing."""
        device.put(source, vector := device.vector(self._memory, 0))
        working = self._lend(vector)

        def unpack() -> None:
            self._take_back(working, vector)
            device.as_host(vector, target)

        return working, unpack

    def _views(self, arrays: list[Any]) -> list[View] | None:
        views = _views_on(self.gpu, arrays)
        return views if [(one.shape, one.dtype) for one in views] == self._forms else None

    def _can_work_in(self, target: View, source: View) -> bool:
        is_apart = abs(target.pointer - source.pointer) >= self._size * self._dtype.itemsize
        return target.dtype == self._dtype and (is_apart or target == source)

    def _lend(self, vector: DeviceArray) -> Array:
        """Return the vector as an array of the kind that the exchange takes."""
        if self._host is not None:
            return device.as_host(vector, self._host)
        if self.xp is np:
            return vector
        with device.on(self.gpu):  # CuPy would copy it to another GPU, and wait for a named stream
            working = self.xp.asarray(device.vector(vector, 0))
        lent = device.view(working)
        device.order(lent, lent.stream, device.view(vector).stream)
        return working

    def _take_back(self, working: Array, vector: DeviceArray) -> None:
        if working is self._host:
            device.put(working, vector)
        else:
            device.order(own := device.view(vector), own.stream, device.view(working).stream)


def device_packing(
    comm: Communicator,
    given: list[Any],
    forms: Forms,
    dtype: np.dtype[Any],
    *,
    compresses: bool,
    gossips: bool,
) -> DevicePacking | None:
    """Return None, on all ranks, if the arrays of any must be packed on the host; collective."""
    near = next((one for one, (shape, _) in zip(given, forms, strict=True) if 0 not in shape), None)
    if not _views_on(device.gpu_of(near), given):
        near = None
    xp: Any = np
    if compresses and near is not None:
        with suppress(ConfigError):
            xp = device.cupy()
    nbytes = _size_of(forms) * dtype.itemsize * (1 if xp is np else _COMPRESSION_VECTORS)
    in_pool = xp is not np or device.library_of(near) == "cupy"
    if in_pool and not gossips and all(one == dtype for _, one in forms):
        nbytes = 0  # such a mean always runs on the GPU, and CuPy's pool may hold the free memory
    if not stays_on_gpu(comm, near, nbytes, "the Averager"):
        return None
    via_host = compresses and on_any_rank(comm, xp is np)
    return DevicePacking(near, forms, dtype, np if via_host else xp, via_host=via_host)


def _size_of(forms: Forms) -> int:
    return sum(math.prod(shape) for shape, _ in forms)


def _views_on(gpu: int | None, arrays: list[Any]) -> list[View]:
    """Return no views unless all arrays are contiguous on this GPU; JAX's cannot be written."""
    if gpu is None or any(device.library_of(one).startswith("jax") for one in arrays):
        return []
    try:
        views = list(map(device.view, arrays))
    except (AttributeError, TypeError, RuntimeError):  # the packing on the host says what it is
        return []
    fit = (one.contiguous and (0 in one.shape or device.number_of(one) == gpu) for one in views)
    return views if all(fit) else []
