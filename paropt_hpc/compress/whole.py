"""Whole gradients in place of compressed ones, where compression does not pay.

The rule depends on sizes alone, not on measurements. So every run with the same settings, a resumed
one too, compresses in the same way.
"""

from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.compress.arithmetic import add, scale

if TYPE_CHECKING:
    from paropt_hpc.compress.compressor import Compressor

__all__ = ["MIN_ENTRIES", "Whole", "why_whole"]

MIN_ENTRIES = 4096
"""Smallest number of entries of a gradient that is compressed. For shorter messages, below 16 KB of
float32, latency dominates: compression would save no time and cost accuracy."""


@whole_numbers
def why_whole(entries: int, ranks: int) -> str:
    """Return the reason why gradients are sent uncompressed although there is a compressor.

    Parameters
    ----------
    entries : int
        Number of entries of a gradient.
    ranks : int
        Number of ranks that train together.

    Returns
    -------
    str
        Empty if gradients are compressed.
    """
    if ranks == 1:
        return "one rank sends nothing"
    if entries < MIN_ENTRIES:
        return f"{entries:,} entries are sent whole, below {MIN_ENTRIES:,}"
    return ""


class Whole:
    """Replaces a compressor where gradients are sent uncompressed.

    It applies the momentum correction of the compressor. A residual from a saved state, for
    instance of a run on more ranks, is sent with the next gradient.

    Parameters
    ----------
    compressor : Compressor
        The one that it replaces.

    Attributes
    ----------
    residual : ndarray
        Residual of a restored state until the next gradient, otherwise empty.
    """

    summable = True

    def __init__(self, compressor: "Compressor") -> None:
        self._compressor = compressor
        self._momentum = float(getattr(compressor, "momentum", 0.0))
        self._velocity: NDArray[Any] | None = None
        self.residual: NDArray[Any] = np.empty(0, np.float32)

    @whole_numbers
    def start(self, n: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Allocate buffers for gradients of `n` entries of type `dtype`."""
        self._compressor.start(0, dtype, xp)  # checks the type and resets the counters
        self._velocity = xp.zeros(n, dtype) if self._momentum else None
        self.residual = xp.empty(0, dtype)

    def take(self, gradient: NDArray[Any]) -> NDArray[Any]:
        """Apply momentum and a restored residual to `gradient` in place, and return it."""
        if self._velocity is not None:
            scale(self._velocity, self._momentum)
            add(self._velocity, gradient)
            gradient[:] = self._velocity
        if self.residual.size:
            add(gradient, self.residual)
            self.residual = self.residual[:0]
        return gradient

    compress = take

    def put(self, values: NDArray[Any], dense: NDArray[Any]) -> None:
        """Do nothing: `values`, the result of `take`, is `dense` itself."""

    def state_dict(self) -> dict[str, Any]:
        """Return a state that the compressor can load as well, without copies."""
        state: dict[str, Any] = dict(self._compressor.counters())
        if self._velocity is not None:
            state["velocity"] = self._velocity
        if self.residual.size:
            state["residual"] = self.residual
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state of this class or of the compressor."""
        self._compressor.load_counters(state)
        if self._velocity is not None:
            self._velocity[:] = state["velocity"]
        self.residual = state.get("residual", self.residual[:0]).copy()
