"""The exact mean of very short arrays, such as a loss or a count, beside a compressed gradient.

They travel in a vector of their own. The compressor finds zeros in their places, so that its state
has the same shapes as if it compressed them.
"""

import math
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.averaging.arrays.specs import ArraySpecs
from paropt_hpc.kernels import backend
from paropt_hpc.kernels.array_list import Vector, copy_vector

MAX_ENTRIES = 16
# Even beside float32: a Python float keeps its digits, and the order of a sum hardly matters.
DTYPE = np.dtype(np.float64)

_SCALARS = {float, np.float64, np.float32, np.float16}


def short_ones(specs: ArraySpecs) -> dict[int, int]:
    """Return the number of floats in each array of at most `MAX_ENTRIES`, by its position."""
    numbered = enumerate(specs.values())
    return {i: one.entries for i, one in numbered if 0 < math.prod(one.shape) <= MAX_ENTRIES}


class ShortArrays:
    """The arrays at these `positions`, among those with the shapes and dtypes `specs`.

    Attributes
    ----------
    vector : ndarray
        This rank's weighted values before a step, and their mean after it.
    parts : list of ndarray
        Its view for each array.
    is_late : bool
        Whether to average them after the others, whose step the host only enqueues.
    """

    is_late = False

    def __init__(self, specs: list[tuple[Any, np.dtype[Any]]], positions: list[int]) -> None:
        self._positions = positions
        self._others = sorted(set(range(len(specs))) - set(positions))
        self._order = np.argsort(self._others + positions).tolist()
        own = self.pick(specs)
        *starts, size = accumulate((math.prod(shape) for shape, _ in own), initial=0)
        self.vector = np.zeros(size, DTYPE)
        self._zeros = np.zeros(size, DTYPE)
        self.parts: list[Any] = []
        self._placeholders: list[Any] = []
        for (shape, dtype), start in zip(own, starts, strict=True):
            self.parts.append(np.ndarray(shape, DTYPE, self.vector[start:]))
            self._placeholders.append(np.ndarray(shape, dtype, self._zeros[start:]))
        self._targets: Vector = None  # of the next mean, unless the packing copies it

    def await_values(self) -> None:
        """Return once the vector has been filled."""

    def pick(self, items: Sequence[Any]) -> list[Any]:
        """Return the items of the short arrays, from those of all arrays."""
        return list(map(items.__getitem__, self._positions))

    def replaced(self, items: Sequence[Any], new: list[Any]) -> list[Any]:
        """Return the items of all arrays, with `new` ones for the short arrays."""
        return self._merged(self._rest(items), new)

    def _rest(self, items: Sequence[Any]) -> list[Any]:
        return list(map(items.__getitem__, self._others))

    def _merged(self, rest: list[Any], short: list[Any]) -> list[Any]:
        return list(map((rest + short).__getitem__, self._order))

    def all_like(self, parts: list[Any], given: list[Any]) -> list[Any]:
        """Do what `leaves.all_like` does, which a loss of another type would slow down."""
        rest = leaves.all_like(self._rest(parts), self._rest(given))
        return self._merged(rest, leaves.all_like(self.pick(parts), self.pick(given)))

    def read(self, views: list[Any], places: list[Any]) -> None:
        """Fill the vector from the views of all arrays, and clear its `places` in the long one."""
        self._targets = None
        for view, part, place in zip(self.pick(views), self.parts, self.pick(places), strict=True):
            leaves.read(view, part)
            place.fill(0)

    def describer(self, whole: Any, jax_type: type | None) -> Callable[..., Any]:
        """Return the ``describe`` of the native forms `whole`, which also fills the vector."""
        make = backend.implementation().ArraySpecList
        short = make(self._placeholders, DTYPE.itemsize, self.vector.view, jax_type)

        def describe(_: bool, given: Any, out: Any, factor: float, copy: bool) -> Any:
            if not self._fits(given):
                return None
            if out is None and set(map(type, given)) == {np.ndarray}:
                out = whole.new_arrays()
            if not self._fits(out):
                return None
            own = short.describe(False, _as_arrays(self.pick(given)), self.pick(out), factor, True)
            self._zeros.fill(0)  # the last step has written its result there
            sources = self.replaced(given, self._placeholders)
            targets = sources if out is given else self.replaced(out, self._placeholders)
            if not (found := own and whole.describe(False, sources, targets, factor, copy)):
                return None
            self._targets = own[2]
            return *found[:3], out

        return describe

    def _fits(self, arrays: Any) -> bool:
        return type(arrays) is list and len(arrays) == len(self._order)

    def write_results(self) -> None:
        """Copy the mean in the vector to the arrays of the call, unless the packing does so."""
        if self._targets is not None:
            copy_vector(self.vector, self._targets)
            self._targets = None


def _as_arrays(given: list[Any]) -> list[Any]:
    if _SCALARS.isdisjoint(map(type, given)):
        return given
    return [np.asarray(one) if type(one) in _SCALARS else one for one in given]
