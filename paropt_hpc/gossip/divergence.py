"""Recognizes a run of gossip that diverges, from one rank's parameters; no MPI.

Growth alone proves nothing. Parameters that start at zero grow by many powers of ten in a warm-up,
and so do the updates when a schedule restarts. But such a run builds on what it has, whereas an
unstable one overshoots: its optimizer pulls the parameters back, and they come out larger.

The *anchor* is the sample in which the parameters last doubled. A doubling is a *swing* if on the
way they have changed their sign, or have lost half of the anchor while the updates opposed them.
Without that opposition, the loss may be the node's own noise, which the mixing has averaged out.

Adam and sign descent also swing around an optimum near zero, as widely as the learning rate is.
But in a warm-up they then double ever more slowly, whereas an unstable run keeps its pace.

Entries that are not finite may be a mask, so the growth is that of the others. `Overflow` tells
the two apart.
"""

from collections.abc import Iterable
from typing import Any

import numpy as np

from paropt_hpc.gossip.deviations import Values
from paropt_hpc.kernels.arrays import Array

_REVERSED, _LOST = -0.5, 0.5  # projections of a sample on the anchor, in units of that
# Updates oppose the parameters if the mean of their cosines is below the first value. Momentum
# delays that, so it is enough if one has a cosine with the anchor that is three standard errors
# below 0, within the other two values.
_OPPOSED_ON_AVERAGE = -0.1
_OPPOSED_ONCE = -0.5, -0.12
_MIN_SWINGS = 3.5  # each counts a little less than 1
_MIN_DOUBLINGS = 40  # of any kind, since an even number of local steps can hide the swings
# The least share of the fastest recent rate of growth that keeps the pace. Over four doublings, a
# linear warm-up falls to 1/16, a quadratic one to 1/4 and a cubic one to 0.4.
_MIN_PACE = 0.5
_RATES = 5
_MAX_PAUSE = 31  # steps; an odd number, since an unstable direction flips in every step

# The methods of an array would reach these through functions of Python.
_any = np.logical_or.reduce
_largest = np.maximum.reduce
_sum = np.add.reduce


class Divergence:
    """Follows the growth of the parameters, from the start or from a `state_dict`.

    Attributes
    ----------
    is_found : bool
        Whether the run diverges, or once did.
    has_lost_entries : bool
        Whether the last look found that entries are no longer finite.
    result : ndarray or None
        The sample of the last look, until `note_input` has compared the next input with it.
    """

    def __init__(self, state: dict[str, Any]) -> None:
        self.is_found = bool(state.get("is found"))
        self.has_lost_entries = False
        self.result = _vector(state.get("result"))
        self._anchor = _vector(state.get("anchor"))  # NaN where the parameters are masked
        self._anchor_step = int(state.get("anchor step", 0))
        self._projection = float(state.get("projection", 1))  # the lowest since the anchor
        self._cosine = float(state.get("cosine", 1))  # likewise, of an update
        self._opposition = float(state.get("opposition", 0))  # positive if opposed on average
        self._swings = float(state.get("swings", 0))
        self._doublings = int(state.get("doublings", 0))
        self._rates = np.array(state.get("rates", np.zeros(_RATES)), np.float64)  # the latest last

    def state_dict(self) -> dict[str, Any]:
        """Return numbers, and vectors that no later look changes."""
        state = {
            "is found": self.is_found,
            "result": self.result,
            "anchor": self._anchor,
            "anchor step": self._anchor_step,
            "projection": self._projection,
            "cosine": self._cosine,
            "opposition": self._opposition,
            "swings": self._swings,
            "doublings": self._doublings,
            "rates": self._rates,
        }
        return {name: one for name, one in state.items() if one is not None}

    def next_look(self, step: int) -> int:
        """Return the step that needs a look after this one; it comes sooner after a doubling."""
        return step + min(1 + (step - self._anchor_step) // 2, _MAX_PAUSE)

    @np.errstate(all="ignore")
    def look(self, sample: Values, step: int) -> None:
        """Judge the result of a step, in the same entries as before."""
        if self._anchor is None:
            self._anchor = np.zeros_like(sample)
        is_finite = np.isfinite(sample)
        self.has_lost_entries = bool(_any(np.isfinite(self._anchor[~is_finite])))
        # A short range, as that of float16, may end before all swings have been seen.
        if not _any(is_finite) or (self.has_lost_entries and self._has_swung(_MIN_SWINGS / 2)):
            self.is_found = True
            return
        self.result = np.where(is_finite, sample, np.nan)
        self._anchor = np.where(is_finite, self._anchor, np.nan)
        is_used = np.isfinite(self._anchor)
        anchor = self._anchor[is_used]
        unit = _largest(abs(anchor), initial=0)  # the squares must not overflow
        now = sample[is_used] / unit
        if self._has_doubled(anchor / unit, now, step) if unit else _any(sample[is_finite]):
            self._anchor = self.result
            self._anchor_step = step
            self._projection = 1.0
            self._cosine = 1.0
            self._opposition = 0.0

    @np.errstate(all="ignore")
    def note_input(self, sample: Values) -> None:
        """Note the direction of the update that follows a look."""
        assert self.result is not None
        assert self._anchor is not None
        is_used = np.isfinite(self._anchor)
        params = self.result[is_used]
        update = sample[is_used] - params
        self.result = None
        if not params.size:
            return
        cosine = _cosine(update, params)
        if np.isfinite(cosine):
            self._opposition += _OPPOSED_ON_AVERAGE - cosine
            self._cosine = min(self._cosine, _cosine(update, self._anchor[is_used]))

    def _has_doubled(self, anchor: Values, now: Values, step: int) -> bool:
        """Note the projection, and count a doubling."""
        energy = _energy(anchor)
        self._projection = min(self._projection, float(_sum(now * anchor) / energy))
        growth = _energy(now) / energy
        if growth < 4:
            return False
        self._rates = np.append(self._rates[1:], np.log(growth) / (step - self._anchor_step))
        # The number of entries that carry the anchor (Kish, 1965). Few can swing by chance.
        carrying = energy**2 / _energy(np.square(anchor))
        limit = np.clip(-1.7 / np.sqrt(carrying), *_OPPOSED_ONCE)
        is_opposed = self._opposition > 0 or self._cosine < limit
        if self._projection < (_LOST if is_opposed else _REVERSED):
            self._swings += carrying / (carrying + 3)
        elif self._projection >= _LOST:
            self._swings /= 2
        self._doublings += 1
        self.is_found |= self._has_swung(_MIN_SWINGS) or self._doublings >= _MIN_DOUBLINGS
        return True

    def _has_swung(self, times: float) -> bool:
        """Return whether there were so many swings, and the last doubling has kept the pace."""
        return self._swings >= times and bool(self._rates[-1] >= _MIN_PACE * self._rates.max())


class Overflow:
    """Finds NaNs that the first input lacked, also outside the sample.

    An infinity may be a mask or a bound, but one from an overflow turns into NaN in the next
    update. Inputs are judged, since the mixing of a small model turns a mask into NaN as well.
    The counts in the messages cannot serve: they cover only one rank's share of a node's vector,
    include the metrics, and are missing without `bits` and `overlap`.
    """

    def __init__(self, state: dict[str, Any]) -> None:
        self._nans = int(state.get("nans", -1))  # in the first input; negative before that
        self._nonfinite = int(state.get("nonfinite", 0))  # likewise

    def state_dict(self) -> dict[str, Any]:
        """Return numbers."""
        return {"nans": self._nans, "nonfinite": self._nonfinite}

    def scan(self, parts: Iterable[Array]) -> bool:
        """Return whether the vector with these parts has overflowed."""
        nans = 0
        nonfinite = 0
        for part in parts:
            if count := part.size - int(np.count_nonzero(np.isfinite(part))):
                nonfinite += count
                nans += int(np.count_nonzero(np.isnan(part)))
        if self._nans < 0:
            self._nans = nans
            self._nonfinite = nonfinite
        return nans > self._nans and nonfinite > self._nonfinite


def _vector(stored: Any) -> Values | None:
    return None if stored is None else np.array(stored, np.float64)


def _cosine(first: Values, second: Values) -> float:
    """Return NaN if a vector is zero or not finite."""
    first = first / _largest(abs(first))
    second = second / _largest(abs(second))
    return float(_sum(first * second) / np.sqrt(_sum(first * first) * _sum(second * second)))


def _energy(values: Values) -> float:
    return float(_sum(np.square(values)))
