"""Collectives of the host and of libraries, applied to arrays on a GPU.

staged
    In segments through pinned memory of the host, where any collective works on them. While one
    segment is reduced, the next is copied from the GPU and the previous one back to it.
MPI
    Directly by a GPU-aware MPI library; see :mod:`paropt_hpc.comm.gpu.aware_mpi`.
NCCL
    By its own all-reduce, if every rank has its own GPU.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.watchdog import blocking
from paropt_hpc.comm.gpu.nccl import Nccl
from paropt_hpc.comm.gpu.route_choice import Routes, connect
from paropt_hpc.comm.gpu.routes import AwareMpi
from paropt_hpc.kernels import device

STAGE_BYTES = 4 << 20
"""Size of a segment: large enough for the bandwidth of the bus, small enough to overlap copies."""

_SLOTS = 3  # one is copied from the GPU, one reduced, one copied back
_TYPES = "float32", "float64", "int32", "int64"  # for NCCL


class _Slot(NamedTuple):
    """Pinned memory for one segment, and the stream on which its copies run in order."""

    memory: NDArray[np.uint8]
    stream: device.Stream


class Staging:
    """Pinned memory of one communicator, allocated at the first use."""

    def __init__(self) -> None:
        self._slots: list[_Slot] = []
        self._number = -1  # of the GPU

    @property
    def memory_bytes(self) -> int:
        """Bytes of pinned memory."""
        return sum(slot.memory.size for slot in self._slots)

    @device.transfer()
    def run(
        self,
        source: device.View | None,
        target: device.View | None,
        work: Callable[[NDArray[Any]], object],
    ) -> None:
        """Call `work` for each segment, with a copy of `source`; copy the result to `target`.

        Either may be None. Waits for their streams first, and for all copies at the end.
        """
        near = source or target
        assert near is not None
        cuts = _cut(near.size, near.dtype.itemsize)
        slots = self._taken(near, len(cuts))
        device.synchronize(near, target or near)

        def part(number: int) -> NDArray[Any]:
            cut = cuts[number]
            size = (cut.stop - cut.start) * near.dtype.itemsize
            return slots[number % _SLOTS].memory[:size].view(near.dtype)

        def fetch(number: int) -> None:
            if source is not None and number < len(cuts):
                to = part(number)
                address = source.pointer + cuts[number].start * to.itemsize
                slots[number % _SLOTS].stream.copy(to.ctypes.data, address, to.nbytes)

        try:
            fetch(0)
            for number, cut in enumerate(cuts):
                stream, segment = slots[number % _SLOTS].stream, part(number)
                stream.wait()
                fetch(number + 1)
                work(segment)
                if target is not None:
                    address = target.pointer + cut.start * segment.itemsize
                    stream.copy(address, segment.ctypes.data, segment.nbytes)
        finally:
            for slot in slots:
                slot.stream.wait()

    def _taken(self, near: device.View, count: int) -> list[_Slot]:
        """Return slots for `count` segments of the array `near`, for its GPU."""
        if not count:
            return []
        number = device.number_of(near)
        size = min(STAGE_BYTES, near.size * near.dtype.itemsize)
        kept = self._slots
        if self._number != number or (kept and kept[0].memory.size < size):
            kept = []
        while len(kept) < min(count, _SLOTS):
            kept.append(_Slot(device.pinned(size, np.uint8, near), device.Stream(number)))
        self._slots, self._number = kept, number
        return kept


def _cut(n: int, itemsize: int) -> list[slice]:
    length = max(1, STAGE_BYTES // itemsize)
    return [slice(first, min(first + length, n)) for first in range(0, n, length)]


@renamed_attributes(_below="_on_host", _above="_on_device")
class Gpu:
    """Buffers of one communicator for arrays on a GPU."""

    def __init__(self) -> None:
        self.staging = Staging()
        self._on_host = np.empty(0, np.uint8)  # pinned
        self._on_device: dict[int, device.DeviceArray] = {}

    def copy_to_host(self, message: Any) -> NDArray[np.uint8]:
        """Copy a message from a GPU to pinned memory, which the next call overwrites."""
        size = (view := device.view(message)).size
        if self._on_host.size < size:
            self._on_host = device.pinned(size + size // 2, np.uint8, view)
        return device.as_host(message, self._on_host[:size])

    def copy_to_device(
        self, message: NDArray[np.uint8], near: device.View, slot: int = 0
    ) -> device.DeviceArray:
        """Copy a message to the GPU of `near`; the next call for the same slot overwrites it."""
        number, size = device.number_of(near), message.size
        kept = self._on_device.get(slot)  # reused, since cudaFree stalls the GPU
        if kept is None or kept.size < size or kept.number != number:
            kept = self._on_device[slot] = device.DeviceArray(size + size // 2, np.uint8, number)
        device.put(message, device.vector(kept[:size], near.stream))
        return kept[:size]

    def library(self, transport: Transport, array: Any, op: str) -> None:
        """Reduce by the all-reduce of a GPU-aware MPI, in place."""
        from mpi4py import MPI

        v, flat = device.view(array), device.vector(array)
        route = connect(transport, flat)
        assert isinstance(route, AwareMpi)
        mpi_op = {"min": MPI.MIN, "max": MPI.MAX}.get(op, MPI.SUM)
        step = transport.options.max_count
        transport.entries.barrier()
        for begin in range(0, flat.size, step):
            with (
                device.selected(v),
                device.transfer(),
                route.shared(flat[begin : begin + step]) as piece,
                blocking(transport, "allreduce"),
            ):
                transport.mpi.Allreduce(MPI.IN_PLACE, piece, op=mpi_op)
        if op == "mean":
            device.divide(array, transport.size)

    def nccl(self, transport: Transport, array: Any, op: str) -> None:
        """Reduce by NCCL, in place; every rank must have its own GPU."""
        v = device.view(array)
        if v.dtype.name not in _TYPES:
            raise TypeError(
                f"algorithm 'nccl' takes {', '.join(_TYPES)}, got {v.dtype}; use 'auto'"
            )
        routes = transport.cached(Routes)
        if routes.library is None:
            routes.library = Nccl(transport, device.number_of(v), "algorithm 'nccl'", "use 'auto'")
        with routes.library.step("allreduce", flat := device.vector(array), counts=False):
            routes.library.begin_allreduce([flat], op)
