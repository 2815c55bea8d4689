"""Whether a vector has entries that are not finite, at little cost to a step that has none."""

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Any

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import is_list
from paropt_hpc.kernels.arrays import Array, like, namespace, to_host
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
    xp, worst, first = namespace(vector), FINITE, 0
    for count, limit in limits:
        part, first = abs(vector[first + -first % stride : first + count : stride]), first + count
        if (part >= limit).any():
            return INFINITE
        worst = NAN if xp.isnan(part).any() else worst
    return worst


def magnitudes(vector: Array, places: Array) -> Array:
    """Return those of some entries on the host, with 0 for any that is not finite."""
    flat = places.ravel()
    taken = vector.take(flat if is_list(vector) else like(flat, vector))
    values = to_host(taken).astype(np.float64)
    return np.nan_to_num(abs(values), posinf=0).reshape(places.shape)


def flag_on_gpu(vector: Array, flag: int, limit: float = math.inf, stride: int = 1) -> None:
    """Enqueue a kernel that sets an int64 in pinned memory to 1 if an entry counts as infinite."""
    v = device.view(vector)
    device.required().flag_large(v.dtype.char, v.pointer, v.size, stride, limit, flag, v.stream)


class ResultCheck:
    """Finds out whether results are finite in the dtypes of the arrays that get them.

    `arrays` has the entries and the dtype of each; `dtype` and `xp` are those of the vector, in
    which `stride` entries turn NaN together. `bound` returns a bound on the magnitudes of the last
    result: a low one spares the pass over it.

    ``found[0]`` is not 0 if the last result was not finite. A GPU writes it, as its last work of
    that step, and `confirm` must follow.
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
        self.found = (device.pinned if self._is_on_gpu else np.empty)(1, np.int64)
        self.found[0] = 0
        self._flag = self.found.ctypes.data if self._is_on_gpu else 0
        self._lowest = min(limit for _, limit in self._limits)
        self._unconfirmed: Array = None

    def look(self, target: Array) -> None:
        """Check the result of the last step."""
        if self._is_on_gpu:
            self.found[0] = 0
            flag_on_gpu(target, self._flag, self._lowest, self._stride)
            self._unconfirmed = target if self._lowest < math.inf else None
        elif self._bound is None or self._bound() >= self._safe:
            self.found[0] = worst_entry(target, self._limits, self._stride)

    def confirm(self) -> None:
        """Judge as the host does what a GPU has found, once it has ended the step.

        One launch goes by the lowest limit, which the entries of a wider array may exceed.
        """
        target, self._unconfirmed = self._unconfirmed, None
        if target is not None and self.found[0]:
            self.found[0] = worst_entry(target, self._limits, self._stride)
