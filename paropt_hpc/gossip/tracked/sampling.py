"""Reads and changes a few entries of a vector, on the host or on a GPU."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.gossip.checks.overflow import without_metrics
from paropt_hpc.gossip.tracked.instability import Values, sampled_places
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array, await_samples, sample
from paropt_hpc.kernels.gpu import module as kernels


def spread_over(ranges: Sequence[range]) -> NDArray[np.int64]:
    """Return places that are spread evenly over the arrays in these ranges of a vector."""
    counted = without_metrics(ranges)
    ends = np.cumsum([len(one) for one in counted])
    places = sampled_places(int(ends[-1]))
    gaps = np.array([one.stop for one in counted]) - ends
    return places + gaps[ends.searchsorted(places, "right")]


class Sampler:
    """The entries at fixed `places` of contiguous vectors that have one dtype and memory."""

    def __init__(self, places: NDArray[np.int64]) -> None:
        self.places = places

    def read(self, vector: Vector) -> Values:
        """Return the entries on the host, with 0 for those of a mask."""
        self.begin_read(vector, values := np.empty(self.places.size))
        await_samples()
        return values

    def begin_read(self, vector: Vector, out: Values) -> None:
        """Do the same into `out`, which a step on a GPU fills at its next wait."""
        values = sample(vector, self.places)

        def write() -> None:
            out[:] = np.where(np.isfinite(values), values, 0)

        gpu.then(write) if (gpu := device.open_step()) else write()

    def add(self, values: Values, vector: Array) -> None:
        """Add to the finite entries of one array, in place."""
        sums = (self.read(vector) + values).astype(vector.dtype)
        if not device.is_device(vector):
            vector[self.places] = sums
            return
        entries = [vector[at : at + 1] for at in self.places.tolist()]
        kernels.unpack(device.to_device_like(sums, vector), entries)
