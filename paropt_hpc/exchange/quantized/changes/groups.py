"""What the watch for `jumps` sees of a step: small groups of entries of its source and its mean."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.exchange._mean import Entries
from paropt_hpc.kernels import device
from paropt_hpc.kernels._array_list import Vector
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.reference.jumps import GROUP, KINDS

_ENTRIES_PER_GROUP = 512  # of an array, at least
_GROUPS = 128  # which the arrays share by their sizes; each has at least one
_MIN_ENTRIES = 17  # a shorter array is averaged exactly
_SCATTER = 2654435761  # a prime; an even stride could meet the same column of every row


class Groups:
    """Samples these `arrays`, which take `sizes` entries of a vector of the module `xp`.

    Attributes
    ----------
    places : array
        In the vector, ascending, and in the memory of the module `xp`.
    owners, kinds : ndarray
        For each group, the number of its array and the code of that array's dtype.
    source, mean, all_of_copy : ndarray
        For a GPU: room for two samples on the host, and the places of all entries of one.
    """

    def __init__(
        self, arrays: Sequence[Entries], sizes: Sequence[int], dtype: np.dtype[Any], xp: Any
    ) -> None:
        places, self.owners = _places_in([one.size for one in arrays], sizes)
        self.places = xp.asarray(places)
        codes = [KINDS.index(one.dtype) if one.dtype in KINDS else 0 for one in arrays]
        self.kinds = np.array(codes, np.uint8)[self.owners]
        self.dtype = dtype
        self.is_on_host = xp is np
        if not self.is_on_host:
            allocate: Any = device.pinned if places.size else np.empty
            copies = allocate(2 * places.size, dtype)
            self.source = copies[: places.size]
            self.mean = copies[places.size :]
            self.all_of_copy = np.arange(places.size)

    def begin_copy(self, vector: Vector, sample: Array) -> None:
        """Enqueue the copy of a sample from a GPU. It is valid once the caller has waited."""
        values = vector.take(self.places)
        view = device.view(values)
        device.required().begin_copy(sample.ctypes.data, view.pointer, sample.nbytes, view.stream)


def _places_in(counts: Sequence[int], sizes: Sequence[int]) -> tuple[Array, Array]:
    """Return the places of a sample in the vector, and the number of each group's array.

    They divide an array evenly, so they also find a short layer in a flat one.
    """
    entries = np.array(counts, np.int64)
    groups = np.minimum(entries // _ENTRIES_PER_GROUP, _GROUPS * entries // max(1, entries.sum()))
    samples = GROUP * np.maximum(groups, 1) * (entries >= _MIN_ENTRIES)
    owners = np.arange(len(entries)).repeat(samples)
    numbers = np.arange(len(owners)) - (np.cumsum(samples) - samples)[owners]
    first, end = ((numbers + ahead) * entries[owners] // samples[owners] for ahead in (0, 1))
    places = (np.cumsum(sizes) - sizes)[owners] + first + numbers * _SCATTER % (end - first)
    return places, owners[::GROUP]
