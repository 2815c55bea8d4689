"""Reads and changes a few entries of a vector, on the host or on a GPU."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.gossip.checks.overflow import without_metrics
from paropt_hpc.gossip.tracked.instability import Values, sampled_places
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.gpu import vector_ops


def spread_over(ranges: Sequence[range]) -> NDArray[np.int64]:
    """Return places that are spread evenly over the arrays in these ranges of a vector."""
    counted = without_metrics(ranges)
    ends = np.cumsum([len(one) for one in counted])
    places = sampled_places(int(ends[-1]))
    gaps = np.array([one.stop for one in counted]) - ends
    return places + gaps[ends.searchsorted(places, "right")]


class Sampler:
    """The entries at fixed `places` of contiguous vectors that have one dtype and memory."""

    _room: device.DeviceArray | None = None  # freeing it would wait for the whole GPU

    def __init__(self, places: NDArray[np.int64]) -> None:
        self.places = places

    def read(self, vector: Vector) -> Values:
        """Return the entries on the host, with 0 for those of a mask."""
        if device.is_device(vector):
            values = device.as_host(self._packed(device.view(vector)))
        else:
            values = vector.take(self.places)
        return np.where(np.isfinite(values), values, 0).astype(np.float64)

    def add(self, values: Values, vector: Array) -> None:
        """Add to the finite entries of one array, in place."""
        sums = (self.read(vector) + values).astype(vector.dtype)
        if not device.is_device(vector):
            vector[self.places] = sums
            return
        there = self._packed(view := device.view(vector))
        device.put(sums, there)
        vector_ops.move(device.required().unpack, self._pieces(view), there)
        device.synchronize(view)

    def _packed(self, view: device.View) -> device.DeviceArray:
        if self._room is None:
            self._room = device.DeviceArray(self.places.size, view.dtype, device.number_of(view))
        there = device.vector(self._room, view.stream)
        vector_ops.move(device.required().pack, self._pieces(view), there)
        return there

    def _pieces(self, view: device.View) -> list[tuple[str, int, int]]:
        addresses = (view.pointer + view.dtype.itemsize * self.places).tolist()
        return [(view.dtype.char, address, 1) for address in addresses]
