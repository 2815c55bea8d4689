"""Finds the arrays for which no rank has gradients any more; no MPI.

Their tracked gradient would only fade. Once its state is cleared it is exactly zero, until a new
gradient arrives, and that tells a node whether its optimizer should touch the array.
"""

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

GRACE = 8  # steps without a gradient, in which the smoothing delivers the last one


class Usage:
    """What one rank has seen of so many arrays."""

    _idle: dict[int, int]
    _cleared: set[int]

    def __init__(self, arrays: int) -> None:
        self._arrays = arrays
        self.load_state_dict({})

    def note(self, unused: Iterable[int]) -> None:
        """Count a step, in which these arrays have no gradient."""
        self._idle = {i: self._idle.get(i, 0) + 1 for i in unused}
        self._cleared.intersection_update(self._idle)

    def flags(self) -> NDArray[np.bool_]:
        """Return which arrays are in use, and which may have a state, one after the other."""
        flags = np.ones((2, self._arrays), bool)
        flags[0, [i for i, steps in self._idle.items() if steps >= GRACE]] = False
        flags[1, list(self._cleared)] = False
        return flags.ravel()

    def retire(self, anywhere: NDArray[np.bool_]) -> list[int]:
        """Return the arrays whose state must be cleared now, given the `flags` of any rank."""
        is_used, has_state = anywhere.reshape(2, -1)
        retired: list[int] = np.flatnonzero(has_state & ~is_used).tolist()
        self._cleared.update(retired)
        return retired

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state."""
        idle = np.array([self._idle.get(i, 0) for i in range(self._arrays)], np.int64)
        return {"idle": idle, "cleared": np.array(sorted(self._cleared), np.int64)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, or without one count all arrays as used."""
        self._idle = {i: int(steps) for i, steps in enumerate(state.get("idle", ())) if steps}
        self._cleared = set(map(int, state.get("cleared", ())))
