"""The ordinary step of the check for jumps of averaged parameters, as after a reload.

Each step leaves a *record* in a ring of rows of float64. It has samples of the step's source and
mean, in groups of a few entries. The *move* of a group is the energy of its change from the last
mean, over that of its old values. A record of zeros precedes the first step.
"""

from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Flags = NDArray[np.bool_]

GROUP = 8  # entries
KINDS = tuple(map(np.dtype, ("f8", "f4", "f2", ml_dtypes.bfloat16)))  # of arrays, by their codes

# The counters of a record. Ranks differ only in the last three, and in the source.
STEPS = 0  # without those that were jumps
PAUSE = 1  # further steps in which no jump counts
HAS_JUMPED = 2
NEARNESS = 3  # positive if a recent source was near the mean before it; 0 if unknown
WEIGHT = 4  # by which the source has been multiplied
IS_FAR = 5  # whether most groups of the source have jumped
_COUNTERS = 6

# Weights that begin near zero are not steady at first. Then most groups must jump instead.
EARLY_STEPS = 8
_GROWING_STEPS = 16  # the sources of such weights come near the mean only after it is steady
_JUMP_ABOVE = 16.0  # times the usual move of the group
# A unit of a network may wake up, so a small jump must also stand out among all groups.
_SMALL_JUMP_ABOVE = 32.0  # times the largest usual move
_MAX_SMALL_JUMP = 0.15
_MIN_JUMP = 0.01  # the error of a smaller move arrives in the next step
_STEADY_BELOW = 0.1  # the usual move of most groups
_MIN_OWN_JUMP = 0.05  # one rank's update is noisier than the mean
_NEAR_BELOW = 0.25  # the move from the last mean to a source, in most groups
_NEAR_STEPS = 3  # for which such a source counts
_GROWN = 4.0  # the energy of a source, over that of the one before


def record_length(groups: int) -> int:
    """Return the entries of a record."""
    return _COUNTERS + groups * (1 + 2 * GROUP)


class Record:
    """Views of the record after so many steps.

    `usual` is the largest recent move of each group, up to 1. `source` and `mean` have a row for
    each group; a mean that is zero or not finite leaves the older value.
    """

    def __init__(self, records: Floats, number: int) -> None:
        row = records[number % len(records)]
        groups = (row.size - _COUNTERS) // (1 + 2 * GROUP)
        self.counters = row[:_COUNTERS]
        self.usual = row[_COUNTERS : _COUNTERS + groups]
        samples = row[_COUNTERS + groups :].reshape(2, groups, GROUP)
        self.source = samples[0]
        self.mean = samples[1]

    @property
    def may_be_near(self) -> bool:
        """Whether the usual moves are known, and the sources have not proved far from the means."""
        return bool(self.counters[STEPS] >= 2 and self.counters[NEARNESS] >= 0)

    @property
    def may_jump(self) -> bool:
        """Whether the next source can be suspected of a jump."""
        return self.may_be_near or bool(1 <= self.counters[STEPS] < _GROWING_STEPS)


def energies_of(sample: Floats) -> Floats:
    """Return the sum of squares of each group, in one order on any processor."""
    sums = sample * sample
    while sums.shape[-1] > 1:
        sums = sums[..., 0::2] + sums[..., 1::2]
    return sums[..., 0]


class Moves:
    """How a sample has moved from the mean of a record; NaN in groups that have only been zero."""

    @np.errstate(all="ignore")
    def __init__(self, old: Record, sample: Floats) -> None:
        energies = energies_of(old.mean)
        is_known = energies > 0
        self._known = np.count_nonzero(is_known)
        self.sizes = np.where(is_known, energies_of(sample - old.mean) / energies, np.nan)
        largest = old.usual.max(where=is_known, initial=0)
        least = min(max(_SMALL_JUMP_ABOVE * largest, _MIN_JUMP), _MAX_SMALL_JUMP)
        self.jumped: Flags = self.sizes > np.maximum(_JUMP_ABOVE * old.usual, least)
        self.were_steady = self.holds_for_most(old.usual < _STEADY_BELOW)

    def holds_for_most(self, flags: Flags) -> bool:
        """Return whether more than half as many groups have a flag as have not only been zero."""
        return bool(2 * np.count_nonzero(flags) > self._known)


@np.errstate(all="ignore")
def check_source_for_reload(
    source: Any, places: Any, records: Floats, number: int, weight: float, is_alone: bool, /
) -> bool:
    """Begin the record after that of this number, and return whether the source may have jumped.

    A rank without weight sees nothing. Unless it `is_alone` in its node, it still encodes a share
    of other ranks, which may have jumped.
    """
    old, new = Record(records, number), Record(records, number + 1)
    nearness = old.counters[NEARNESS]
    new.counters[[NEARNESS, WEIGHT, IS_FAR]] = nearness, weight, 0
    if not weight:
        new.source[:] = 0
        return old.may_jump and not is_alone
    new.source[:] = source.take(places).reshape(-1, GROUP)
    if not old.counters[STEPS]:
        return False
    moves = Moves(old, new.source * (1 / weight))
    if moves.holds_for_most(moves.sizes < _NEAR_BELOW):
        new.counters[NEARNESS] = _NEAR_STEPS
    else:
        new.counters[NEARNESS] = nearness - 1 if nearness > 1 else -1
    new.counters[IS_FAR] = moves.holds_for_most(moves.jumped)
    is_large = moves.jumped & (moves.sizes > _MIN_OWN_JUMP)
    return (old.may_be_near and bool(is_large.any())) or _has_grown(old, new, moves)


def _has_grown(old: Record, new: Record, moves: Moves) -> bool:
    if old.counters[STEPS] >= _GROWING_STEPS or not old.counters[WEIGHT]:
        return False
    ratio = new.counters[WEIGHT] / old.counters[WEIGHT]
    limits = _GROWN * ratio * ratio * energies_of(old.source)
    return moves.holds_for_most(energies_of(new.source) > limits)


@np.errstate(all="ignore")
def check_mean_for_reload(
    mean: Any, places: Any, records: Floats, number: int, kinds: Any, /
) -> bool:
    """Complete that record as one of an ordinary step, and return whether the mean has jumped.

    `kinds` has the code of each group's array.
    """
    old, new = Record(records, number), Record(records, number + 1)
    sample = mean.take(places).reshape(-1, GROUP)
    # A rank whose target is a list of the caller's arrays has only the rounded values.
    for code, kind in enumerate(KINDS):
        if kind.itemsize < sample.itemsize:
            sample[kinds == code] = sample[kinds == code].astype(kind)
    new.mean[:] = np.where(np.isfinite(sample) & (sample != 0), sample, old.mean)
    steps = old.counters[STEPS]
    moves = Moves(old, new.mean)
    new.usual[:] = np.maximum(np.fmin(moves.sizes, 1), old.usual / 2 if steps >= 2 else 0)
    new.counters[[STEPS, PAUSE, HAS_JUMPED]] = steps + 1, max(old.counters[PAUSE] - 1, 0), 0
    # The step after a jump has new reference vectors, and is accurate in any case.
    if new.counters[PAUSE] or old.counters[HAS_JUMPED] or not moves.jumped.any():
        return False
    return moves.were_steady or bool(steps < EARLY_STEPS and moves.holds_for_most(moves.jumped))
