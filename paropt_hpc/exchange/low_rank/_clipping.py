"""Turns the factors by which a loop scales its gradients into the share of the residual to keep.

A loop clips only the part of a spike that has arrived. The rest would dominate the following steps,
so it must shrink alike. The usual factor does not count, since it will apply to the rest anyway.

`compress_gradients` measures the factor on a sample of the gradient, after the backward pass and at
the optimizer's step, apart from a ``GradScaler``'s scale. The ranks agree on it through the flags.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from paropt_hpc.exchange.low_rank.operations import Operations
from paropt_hpc.kernels.arrays import Array

# The usual factor is this percentile of so many steps. The median could make a spike of every other
# step, as with two alternating tasks, and so many cuts would leave no error feedback.
_PERCENTILE, _WINDOW = 40, 50
# Of the usual factor. A loop that clips every step would else lose gradient in half of them.
_UNUSUAL = 0.5
_EXPONENT = 0x7F800000  # the bits of a float32


class Clipping:
    """The factors of the last steps; no operation depends on a value, so no host waits."""

    def __init__(self, ops: Operations) -> None:
        self._ops = ops
        self._factors: Array | None = None  # NaN where unknown
        self._is_noted = False  # whether the last of them belongs to the last mean

    def note(self, factor: Array | float) -> None:
        """Note by what the last mean has been multiplied; of several factors the least counts."""
        ops, xp = self._ops, self._ops.xp
        old = ops.zeros(_WINDOW) + np.nan if self._factors is None else self._factors
        new = ops.zeros(1)
        new += factor
        parts = [old[:-1], xp.fmin(old[-1:], new)] if self._is_noted else [old[1:], new]
        self._factors, self._is_noted = xp.concatenate(parts), True

    @np.errstate(all="ignore")
    def take(self) -> Array | None:
        """Return the share to keep, of shape (1,), once for each mean; None without a factor.

        It is a power of two or 0, so that it scales exactly and fits into the range flags.
        """
        if self._factors is None or not self._is_noted:
            return None
        xp, factors, self._is_noted = self._ops.xp, self._factors, False
        place = (factors < np.inf).sum().reshape(1) * _PERCENTILE // 100  # NaN is sorted last
        ratio = factors[-1:] / factors[factors.argsort()[place]]
        nearest = ((ratio * 2**0.5).view(xp.int32) & _EXPONENT).view(xp.float32)
        return xp.where(ratio < _UNUSUAL, nearest, 1)

    def state(self) -> dict[str, Any]:
        """Return the state, without copies."""
        return {} if self._factors is None else {"factors": self._factors, "noted": self._is_noted}

    def load_state(self, saved: Mapping[str, Any]) -> None:
        """Continue from a state; that of release 0.6.0 or earlier has no factors."""
        self._factors = self._ops.placed(saved["factors"]) if "factors" in saved else None
        self._is_noted = bool(saved.get("noted", False))
