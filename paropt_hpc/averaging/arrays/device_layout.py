"""The pieces that one kernel copies between arrays on a GPU and a vector, which may have gaps."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from paropt_hpc.exchange._spread import PaddedLayout
from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray

Pieces = list[tuple[str, int, int]]  # type, address and entries


class DeviceLayout:
    """For arrays with these `sizes` and `dtypes` in a vector of `dtype`; a gap may cut an array.

    `allocate` returns a vector on the GPU for a length and a dtype.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        dtypes: Sequence[np.dtype[Any]],
        dtype: np.dtype[Any],
        spread: PaddedLayout,
        allocate: Callable[[int, np.dtype[Any]], DeviceArray],
    ) -> None:
        self.spread = spread
        ends = np.cumsum(sizes, dtype=np.int64)
        cuts = np.unique(np.concatenate([[0], ends, spread.ends]))
        firsts = cuts[:-1]  # of the runs of entries
        arrays = ends.searchsorted(firsts, "right")
        widths = np.array([one.itemsize for one in dtypes])
        gaps_before = spread.gaps.cumsum() - spread.gaps
        order = np.argsort(np.concatenate([spread.ends + gaps_before, spread.moved(firsts)]))
        # The memory of the gaps counts as a further array.
        self._arrays = np.concatenate([np.full(len(gaps_before), len(sizes)), arrays])[order]
        offsets = gaps_before * dtype.itemsize, (firsts - (ends - sizes)[arrays]) * widths[arrays]
        self._offsets = np.concatenate(offsets)[order]
        self._sizes = np.concatenate([spread.gaps, np.diff(cuts)])[order].tolist()
        types = [one.char for one in (*dtypes, dtype)]
        self._types = [types[array] for array in self._arrays]
        self._zeros = allocate(spread.size - spread.entries, dtype)
        self._unused = allocate(self._zeros.size, dtype)
        device.put(np.zeros(self._zeros.size, dtype), self._zeros)

    def sources(self, pointers: list[int]) -> Pieces:
        """Return the pieces to pack from arrays at these addresses, with zeros for the gaps."""
        return self._pieces([*pointers, self._zeros.pointer])

    def targets(self, pointers: list[int]) -> Pieces:
        """Return the pieces to unpack."""
        return self._pieces([*pointers, self._unused.pointer])

    def _pieces(self, pointers: list[int]) -> Pieces:
        addresses = np.array(pointers, np.int64)[self._arrays] + self._offsets
        return list(zip(self._types, addresses.tolist(), self._sizes, strict=True))
