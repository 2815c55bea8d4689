"""What the watch for `jumps` sees of a step: small groups of entries of its source and its mean."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.exchange._mean import Entries
from paropt_hpc.kernels import device
from paropt_hpc.kernels._array_list import Vector
from paropt_hpc.kernels.arrays import Array

Floats = NDArray[np.float64]

GROUP = 8  # entries; a sample has a column for each group

_ENTRIES_PER_GROUP = 512  # of an array, at least
_GROUPS = 128  # which the arrays share by their sizes; each has at least one
_MIN_ENTRIES = 17  # a shorter array is averaged exactly
_SCATTER = 2654435761  # a prime; an even stride could meet the same column of every row


class Groups:
    """Samples these `arrays`, which take `sizes` entries of a vector of the module `xp`.

    On a GPU, reading only enqueues a copy. The sample is valid once the caller has waited.
    """

    def __init__(
        self, arrays: Sequence[Entries], sizes: Sequence[int], dtype: np.dtype[Any], xp: Any
    ) -> None:
        places, owners = _places_in([one.size for one in arrays], sizes)
        self._places = xp.asarray(places)
        self.is_on_host = xp is np
        allocate: Any = np.empty if self.is_on_host or not places.size else device.pinned
        self._source, self._mean = allocate(2 * places.size, dtype).reshape(2, places.size)
        self._narrower = [
            (kind, np.flatnonzero(np.array([one.dtype == kind for one in arrays])[owners]))
            for kind in {one.dtype for one in arrays if one.dtype.itemsize < dtype.itemsize}
        ]

    def read_source(self, source: Vector) -> None:
        """Take the sample for `source`."""
        self._read(source, self._source)

    def read_mean(self, target: Vector) -> None:
        """Take the sample for `mean`."""
        self._read(target, self._mean)

    def _read(self, vector: Vector, sample: Array) -> None:
        values = vector.take(self._places)
        if self.is_on_host:
            sample[:] = values
            return
        view = device.view(values)
        device.required().begin_copy(sample.ctypes.data, view.pointer, sample.nbytes, view.stream)

    def source(self, weight: float) -> Array:
        """Return the sample of a source without the weight by which it was multiplied."""
        source = self._source.reshape(GROUP, -1)
        return source if weight == 1 else source / weight

    def mean(self, older: Floats | float) -> Floats:
        """Return the same bits on all ranks, with `older` values for zeros and for NaN."""
        mean = self._mean
        # A rank whose target is a list of the caller's arrays has only the rounded values.
        for dtype, at in self._narrower:
            mean[at] = mean[at].astype(dtype)
        sample = mean.reshape(GROUP, -1).astype(np.float64)
        return np.where(np.isfinite(sample) & (sample != 0), sample, older)


def _places_in(counts: Sequence[int], sizes: Sequence[int]) -> tuple[Array, Array]:
    """Return the places of a sample in the vector, and the number of the array at each.

    They divide an array evenly, so they also find a short layer in a flat one.
    """
    entries = np.array(counts, np.int64)
    groups = np.minimum(entries // _ENTRIES_PER_GROUP, _GROUPS * entries // max(1, entries.sum()))
    samples = GROUP * np.maximum(groups, 1) * (entries >= _MIN_ENTRIES)
    owners = np.arange(len(entries)).repeat(samples)
    numbers = np.arange(len(owners)) - (np.cumsum(samples) - samples)[owners]
    first, end = ((numbers + ahead) * entries[owners] // samples[owners] for ahead in (0, 1))
    places = (np.cumsum(sizes) - sizes)[owners] + first + numbers * _SCATTER % (end - first)
    return places.reshape(-1, GROUP).T.ravel(), owners.reshape(-1, GROUP).T.ravel()
