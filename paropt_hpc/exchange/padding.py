"""Pads a vector, on the host or on a GPU, so that each array begins a block of a quantizer."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, cached_property, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels import backend, device
from paropt_hpc.kernels.array_list import Vector, is_list
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.gpu import module as kernels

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

    @cached_property
    def table(self) -> Places:
        """The gaps as the kernels of a GPU take them."""
        return np.column_stack([self.ends, self.gaps])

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


class Padding:
    """For arrays with these `sizes`, which zeros fill up to the `padded` sizes; on the host."""

    def __init__(self, sizes: Sequence[int], padded: Sequence[int], dtype: np.dtype[Any]) -> None:
        gaps = np.subtract(padded, sizes)
        self._pairs = np.column_stack([sizes, gaps]).astype(np.int64)
        self._lengths = self._pairs.ravel()
        self._zeros, self._unused = np.zeros((2, int(gaps.sum())), dtype)
        self._room = cache(partial(np.empty, sum(padded), dtype))

    def padded(self, source: Vector, target: Vector) -> tuple[Vector, Vector]:
        """Return both with their gaps. If that is one vector, `write` must follow the step."""
        if backend.name() == "native" or is_list(source) or is_list(target):
            with_gaps = backend.implementation().with_gaps  # which copies nothing
            return (
                with_gaps(source, self._lengths, self._zeros, self._room),
                with_gaps(target, self._lengths, self._unused, self._room),
            )
        room = np.zeros(self._lengths.sum(), source.dtype)
        room[self._is_entry()] = source
        return room, room

    def run(self, step: Callable[[Vector, Vector], None], source: Vector, target: Vector) -> None:
        """Take a step on both vectors with their gaps."""
        padded, result = self.padded(source, target)
        step(padded, result)
        if result is padded:
            self.write(result, target)

    def write(self, padded: Array, target: Array) -> None:
        """Copy a result without its gaps."""
        target[:] = padded[self._is_entry()]

    def _is_entry(self) -> Array:
        return np.tile([True, False], len(self._pairs)).repeat(self._lengths)


class DevicePadding(Padding):
    """The same on a GPU, where one kernel copies the arrays apart, and one copies them back.

    That is needless if the caller's vector has the gaps of `spread` already.
    """

    def __init__(self, sizes: Sequence[int], padded: Sequence[int], near: Array) -> None:
        self.spread, self._near = PaddedLayout(sizes, np.subtract(padded, sizes)), near

    @cached_property
    def vector(self) -> Array:
        """The one that `padded` returns."""
        return device.empty(self.spread.size, self._near.dtype, self._near)

    def padded(self, source: Vector, target: Vector) -> tuple[Vector, Vector]:
        """See `Padding`."""
        kernels.pack([source], self.vector, self.spread.table)
        return self.vector, self.vector

    def write(self, padded: Array, target: Array) -> None:
        """See `Padding`."""
        kernels.unpack(padded, [target], self.spread.table)

    @contextmanager
    def closed(self, padded: Array) -> Iterator[Array]:
        """Yield a copy of a vector without its gaps, and write that back at the end."""
        vector = device.empty(self.spread.entries, padded.dtype, padded)
        self.write(padded, vector)
        yield vector
        kernels.pack([vector], padded, self.spread.table)
