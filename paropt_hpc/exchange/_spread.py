"""Where a vector has gaps, so that the copy that packs the arrays on a GPU can leave them; pure."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

Places = NDArray[np.int64]


class PaddedLayout:
    """A vector that consists of runs with these `sizes`, each followed by one of the `gaps`.

    The same step may get its vector with the gaps or without, which the length tells.

    Attributes
    ----------
    entries, size : int
        The length without the gaps, and with them.
    ends, gaps : ndarray
        For each gap that is not empty, the number of entries before it, and its length.
    """

    def __init__(self, sizes: Sequence[int] | Places, gaps: Sequence[int] | Places) -> None:
        lengths = np.asarray(gaps, np.int64)
        self.ends = np.cumsum(sizes, dtype=np.int64)[lengths > 0]
        self.gaps = lengths[lengths > 0]
        self.entries = int(np.sum(sizes))
        self.size = self.entries + int(lengths.sum())

    def moved(self, places: Places) -> Places:
        """Return where these entries lie in the vector with gaps."""
        shifts = np.append(0, self.gaps.cumsum())
        return places + shifts[self.ends.searchsorted(places, "right")]

    def filled(self, vector: NDArray[Any]) -> NDArray[Any]:
        """Return a copy of a vector on the host, with zeros in the gaps."""
        return np.insert(vector, self.ends.repeat(self.gaps), 0)

    def emptied(self, vector: NDArray[Any]) -> NDArray[Any]:
        """Return a copy without the gaps."""
        before = self.ends.repeat(self.gaps)
        return np.delete(vector, before + np.arange(before.size))


def places_in(vector: Any, places: Places, spread: PaddedLayout | None) -> Places:
    """Return where some entries lie in a vector that may have the gaps of `spread`."""
    return spread.moved(places) if spread and vector.size == spread.size else places
