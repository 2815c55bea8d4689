"""The user's arrays on one GPU as a vector there: one kernel packs them, and one unpacks them."""

from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np

from paropt_hpc.averaging import leaves
from paropt_hpc.averaging.packing import Packed, Packing
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.placement import on_any_rank, stays_on_gpu
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import DeviceArray, View
from paropt_hpc.kernels.memory import memory_of

_COMPRESSION_VECTORS = 4  # about: the packed one, the residual, messages and scratch memory


class DevicePacking(Packing):
    """Packs on the GPU of the arrays, which must be the current one.

    Exact means and gossip take the vector as it is. A compressor needs it as an array of CuPy, or
    else `via_host`.
    """

    is_on_host = False

    def __init__(self, given: list[Any], paths: list[str], xp: Any, *, via_host: bool) -> None:
        super().__init__(given, paths)
        near = first_on_gpu(given)
        self.xp, self._gpu, self._kernels = xp, device.gpu_of(near), memory_of(near).kernels()
        self._near = device.empty(1, self.dtype, near)  # keeps no array of the user alive
        self._host = device.pinned(self.size, self.dtype) if via_host else None

    @cached_property
    def _memory(self) -> DeviceArray:
        """The vector, allocated by the arrays' library, whose pool may hold all free memory."""
        try:
            memory = device.vector(device.empty(self.size, self.dtype, self._near))
        except (MemoryError, RuntimeError):  # the pool has a limit, which `placed` has not seen
            return DeviceArray(self.size, self.dtype, self._gpu)
        device.synchronize(device.view(memory))  # a pool orders its reuse on this stream only
        return memory

    def direct(self, array: Any, out: Any) -> None:
        """Return None: even an array of the host is packed on the GPU, as on the other ranks."""

    def joined(self, arrays: Any) -> DeviceArray:
        """Return the values of the first call's arrays as one vector to read."""
        if len(arrays) == 1 and self.is_uniform:
            return device.vector(arrays[0])
        self._kernels.pack(arrays, self._memory)
        return self._memory

    def pack(
        self, given: list[Any], out: list[Any] | None, lists: bool = False, copy: bool = False
    ) -> Packed:
        """Return one vector as source and target; the function waits for the GPU, once."""
        if not (sources := self._fitting(given)):
            return self._pack_on_host(given, out)
        results = list(map(device.empty_like, given)) if out is None else out
        targets = sources if out is given else self._fitting(results)
        if not (targets and all(one.writable for one in targets)):
            return self._pack_on_host(given, out)
        in_place = len(given) == 1 and not copy and self._can_work_in(targets[0], sources[0])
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

        return working, working, unpack

    def _pack_on_host(self, given: list[Any], out: list[Any] | None) -> Packed:
        """Refuse wrong arrays, and copy those that are only elsewhere than in the first call."""
        source, target, scatter = super().pack(given, out)
        device.put(source, vector := device.vector(self._memory, 0))
        working = self._lend(vector)

        def unpack() -> Any:
            self._take_back(working, vector)
            device.as_host(vector, target)
            return scatter and scatter()

        return working, working, unpack

    def _fitting(self, arrays: list[Any]) -> list[View]:
        views = _views_on(self._gpu, arrays)
        return views if [(one.shape, one.dtype) for one in views] == self.forms else []

    def _can_work_in(self, target: View, source: View) -> bool:
        is_apart = abs(target.pointer - source.pointer) >= self.size * self.dtype.itemsize
        return self.is_uniform and (is_apart or target == source)

    def _lend(self, vector: DeviceArray) -> Array:
        """Return the vector as an array of the kind that the exchange takes."""
        if self._host is not None:
            return device.as_host(vector, self._host)
        if self.xp is np:
            return vector
        working = self.xp.asarray(device.vector(vector, 0))  # CuPy would wait for a named stream
        device.order(lent := device.view(working), lent.stream, device.view(vector).stream)
        return working

    def _take_back(self, working: Array, vector: DeviceArray) -> None:
        if isinstance(working, np.ndarray):
            device.put(working, vector)
        else:
            device.order(own := device.view(vector), own.stream, device.view(working).stream)


def placed(
    comm: Communicator, host: Packing, given: list[Any], compresses: bool, gossips: bool
) -> Packing:
    """Return a packing on the GPU if all ranks can have one, and otherwise `host`; collective."""
    near = first_on_gpu(given)
    if not _views_on(device.gpu_of(near), given):
        near = None
    xp: Any = np
    if compresses and near is not None:
        with suppress(ConfigError):
            xp = device.cupy()
    nbytes = host.size * host.dtype.itemsize * (1 if xp is np else _COMPRESSION_VECTORS)
    in_pool = xp is not np or device.library_of(near) == "cupy"
    if in_pool and host.is_uniform and not gossips:
        nbytes = 0  # such a mean always runs on the GPU, since a pool may hold the free memory
    if not stays_on_gpu(comm, near, nbytes, "the Averager"):
        return host
    via_host = compresses and on_any_rank(comm, xp is np)
    return DevicePacking(given, host.paths, np if via_host else xp, via_host=via_host)


def first_on_gpu(given: list[Any]) -> Any:
    """Return the first leaf that has entries on a GPU, or None."""
    return next((one for one in given if (view := _view(one)) and view.size), None)


def _view(leaf: Any) -> View | None:
    """Return None for JAX's arrays, which cannot be written, and for all that is on no GPU."""
    try:
        return None if leaves.is_jax(leaf) else device.view(leaf)
    except (AttributeError, KeyError, TypeError, RuntimeError):
        return None


def _views_on(gpu: int | None, arrays: list[Any]) -> list[View]:
    """Return no views unless all arrays are contiguous on this GPU."""
    views = []
    for view in map(_view, arrays if gpu is not None else ()):
        if not (view and view.contiguous) or (view.size and device.number_of(view) != gpu):
            return []
        views.append(view)
    return views
