"""Whether a vector has entries that are not finite, at little cost to a step that has none."""

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Any

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import is_list
from paropt_hpc.kernels.arrays import Array, await_samples, sample
from paropt_hpc.kernels.backend import native_module

# In rising order: a mask is usually NaN, and an overflow beside it is infinite.
FINITE, NAN, INFINITE = range(3)

# The least magnitudes that round to infinity.
_OVERFLOWS = {"float16": 65520.0, "bfloat16": 2.0**128 - 2.0**119, "float32": 2.0**128 - 2.0**103}

# Consecutive parts of a vector: their entries, and the magnitude that counts as infinite there.
Limits = Sequence[tuple[int, float]]


def worst_entry(vector: Array, limits: Limits = (), stride: int = 1) -> int:
    """Return FINITE, NAN or INFINITE for the entries at the multiples of `stride`."""
    limits = limits or [(vector.size, math.inf)]
    if (type(vector) is np.ndarray or is_list(vector)) and (native := native_module()):
        return int(native.worst_entry(vector, limits, stride))
    worst, first = FINITE, 0
    for count, limit in limits:
        start, first = first + -first % stride, first + count
        if device.is_device(vector):
            found = device.required().survey(device.vector(vector)[start:first], stride)
            peak, high, low, _, has_infinity = found
            part = np.array([peak, high, low, math.inf if has_infinity else 0])
        else:
            part = abs(vector[start:first:stride])
        if (part >= limit).any():
            return INFINITE
        worst = NAN if np.isnan(part).any() else worst
    return worst


def magnitudes(vector: Array, places: Array) -> Array:
    """Return those of some entries on the host, with 0 for any that is not finite."""
    taken = sample(vector, places.ravel())
    await_samples()
    return np.nan_to_num(abs(taken.astype(np.float64)), posinf=0).reshape(places.shape)


class ResultCheck:
    """Finds out whether results are finite in the dtypes of the arrays that get them.

    `arrays` has the entries and the dtype of each; `dtype` and `xp` are those of the vector, in
    which `stride` entries turn NaN together. `bound` returns a bound on the magnitudes of the last
    result: a low one spares the pass over it.

    ``found[0]`` is not 0 if the last result was not finite. On a GPU, the kernels that write the
    result raise a flag of the open step, and `confirm` must follow.
    """

    def __init__(
        self,
        arrays: Iterable[tuple[int, Any]],
        dtype: Any,
        xp: Any,
        stride: int,
        bound: Callable[[], float] | None = None,
    ) -> None:
        self._limits = [
            (
                sum(n for n, _ in run),
                _OVERFLOWS[own.name] if own.itemsize < dtype.itemsize else math.inf,
            )
            for own, run in groupby(arrays, lambda one: one[1])
        ]
        self._stride, self._is_on_gpu = stride, xp is not np
        self._bound, self._safe = bound, min(2.0**127, *(x for _, x in self._limits)) / 2
        self.found = np.zeros(1, np.int64)
        self._unconfirmed: Array = None

    def look(self, target: Array) -> None:
        """Check the result of the last step."""
        is_open = self._bound is None or self._bound() >= self._safe
        if self._is_on_gpu:
            self._unconfirmed = target
            if is_open:
                device.required().watch(target, self._stride)
        elif is_open:
            self.found[0] = worst_entry(target, self._limits, self._stride)

    def confirm(self) -> None:
        """Judge as the host does what a GPU has found, after the wait of its step."""
        target, self._unconfirmed = self._unconfirmed, None
        if target is not None and device.open_step().has_seen_nonfinite:
            self.found[0] = worst_entry(target, self._limits, self._stride)
