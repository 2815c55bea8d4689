"""Warns of an array that gossip does not mix, since it shares a block with far larger changes.

Its changes then round to zero, so its public copy stands still while it moves away from that.
"""

import logging

import numpy as np

from paropt_hpc.exchange.padding import PaddedLayout, places_in
from paropt_hpc.gossip.mixer import Mixer, MixerWrapper, Params
from paropt_hpc.gossip.padding import Arrays, Spacing
from paropt_hpc.kernels.array_list import is_list
from paropt_hpc.kernels.arrays import Array, to_host

_FIRST_PAUSE = 16  # steps between two looks; it doubles
_MIN_DISTANCE = 1e-3  # from the copy, relative to that; less does no harm
_MIN_RATIO = 32  # of the block's largest change to that distance
_UNMIXED = (
    "paropt: gossip does not mix %s, which shares a block of the quantizer with far larger "
    "changes; %s"
)
_OLD_STATE = "the loaded state keeps these blocks, so call finish() and go on with a new Averager"
_TOO_SHORT = "join short arrays of like units into longer ones, which get blocks of their own"


def with_block_check(mixer: Mixer, arrays: Arrays, spacing: Spacing, block: int) -> Mixer:
    """Return the mixer, inside a `SharedBlockCheck` if any arrays share a block."""
    starts = np.cumsum(spacing.sizes) - spacing.sizes
    offsets = (starts + np.cumsum(spacing.gaps) - spacing.gaps) % block
    firsts = np.unique((starts - offsets)[(offsets > 0) & (spacing.sizes > 0)])
    if not firsts.size:
        return mixer
    # A gap or the end of the share may cut a block short.
    ends = np.cumsum(spacing.sizes)
    stops = np.append(ends[spacing.gaps > 0], ends[-1])
    lasts = stops[stops.searchsorted(firsts, "right")] - 1
    places = np.minimum(firsts[:, None] + np.arange(block), lasts[:, None])
    return SharedBlockCheck(mixer, arrays, places, spacing)


class SharedBlockCheck(MixerWrapper):
    """Looks at the shared blocks, whose entries are the rows of `places`, in few steps; local."""

    def __init__(self, inner: Mixer, arrays: Arrays, places: Array, spacing: Spacing) -> None:
        super().__init__(inner)
        self._arrays = arrays
        self._places = places
        self._spread = PaddedLayout(*spacing)
        owners = np.cumsum(spacing.sizes).searchsorted(places, "right")
        self._pieces = np.flatnonzero(np.diff(owners, prepend=-1))  # an array's part of a block
        self._owners = owners.take(self._pieces)
        self._copy = np.full(places.shape, np.nan)
        self._wait = 1
        self._pause = _FIRST_PAUSE

    def mix(self, params: Params, step: int) -> None:
        """Mix, and warn at most once."""
        self._wait -= 1
        if not self._wait:
            if name := self._unmixed(params):
                remedy = _TOO_SHORT if self._arrays.max_share else _OLD_STATE
                logging.getLogger(__name__).warning(_UNMIXED, name, remedy)
            else:
                self._wait = self._pause
                self._pause *= 2
        self.inner.mix(params, step)

    @np.errstate(all="ignore")
    def _unmixed(self, params: Params) -> str:
        """Return the name of an array that has not been mixed since the last look, or ""."""
        before = self._copy
        self._copy = copy = self.inner.state_dict()["public"][self._places]
        places = places_in(params, self._places.ravel(), self._spread)
        values = (params if is_list(params) else to_host(params)).take(places)
        changes = abs(values.reshape(copy.shape) - copy)
        rivals = changes.max(1, initial=0, where=np.isfinite(changes))
        distances = self._peaks(changes)
        is_stuck = ~self._peaks(copy != before)
        is_stuck &= distances > _MIN_DISTANCE * self._peaks(abs(copy))
        is_stuck &= rivals[self._pieces // copy.shape[1]] > _MIN_RATIO * distances
        return self._arrays.names[int(self._owners[is_stuck.argmax()])] if is_stuck.any() else ""

    def _peaks(self, values: Array) -> Array:
        return np.maximum.reduceat(values.ravel(), self._pieces)
