"""Decides how the first run of CMA-ES treats a given start; the option ``keep_start``.

Steps of a fifth of the range would lead out of the valley of a good start. But the start may as
well lie in a poor local minimum, which only long steps can show. So if the first samples hardly
ever beat the start, the run has two legs:

1. The *narrow* leg first *holds*: its mean stays at the start, and its steps shrink until samples
   beat it. It then runs as usual, until it stalls.
2. The *wide* leg begins at the start again, with the first step size. If it settles in a worse
   valley, its samples form a plateau, and so it returns to the best point for the remaining digits.

A *score* is a violation and a value. ``benchmarks/search/bench_guesses.py`` measures good and poor
starts.
"""

import math
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.metaheuristics.algorithms.algorithm import median
from paropt_hpc.metaheuristics.space import Rows, Space

KEEP_START = "keep_start"
FIRST, NARROW, WIDE = range(3)  # the first samples decide whether there is a narrow leg
_LUCKY = 0.1  # share of the samples that may beat even a good start by chance
_SHORT = 0.01  # of the range: the steps down to which a start holds among many valleys
_MIN_HOLD = 5e-4  # share of its first step size at which a leg that still holds gives up
# In a bowl the values rise about with the square of the steps, and faster than with this power.
_BOWL_POWER = 1.25
_BOWL_STEPS = 0.25  # least share of the first step size; from closer by, any minimum is a bowl
_MIN_LEAD, _CLEAR_LEAD = 1.25, 10.0  # see `InitialGuessRule._lead`
_SETTLED = 1e-3  # spread of the values of a stalled leg, as a share of their size
_CONVERGING = 0.25  # factor by which the spread of a converging leg falls in half a window
_PREFIX = "start_"  # of the names in a state


class Samples(NamedTuple):
    """The results of a generation, and the step size with which it was drawn."""

    f: Rows
    violation: Rows
    sigma: float

    def share_below(self, score: Rows) -> float:
        """Return the share of the samples that beat a score."""
        is_tied = self.violation == score[0]
        are_better = (self.violation < score[0]) | (is_tied & (self.f < score[1]))
        return float(np.mean(are_better & np.isfinite(self.f)))

    def quartiles(self, score: Rows) -> tuple[float, float, float]:
        """Return least, median and upper quartile of what compares with a score, minus that score.

        These are the feasible values, or the violations if the score has one. NaN if there are few.
        """
        is_valid = np.isfinite(self.f) & np.isfinite(self.violation)
        if score[0] > 0:
            values = np.sort(self.violation[is_valid] - score[0])
        else:
            values = np.sort(self.f[is_valid & (self.violation == 0)] - score[1])
        if len(values) < 3:
            return math.nan, math.nan, math.nan
        least, median, upper = values[[0, len(values) // 2, 3 * len(values) // 4]].tolist()
        return least, median, upper


@dataclass
class InitialGuessRule:
    """The progress of the legs; all fields are numbers or arrays, as a checkpoint needs them."""

    #: the guess, or else the best earlier result: the first mean of the wide leg
    start: Rows
    #: the point at which the narrow leg holds, and its score
    anchor: Rows
    score: Rows = field(default_factory=lambda: np.full(2, math.inf))
    leg: int = FIRST
    is_holding: bool = False
    #: how often the distribution has been set anew, after which older samples mislead
    moves: int = 0
    #: the step size of the first samples, and their `Samples.quartiles` above the anchor
    wide_sigma: float = math.nan
    wide_quartiles: Rows = field(default_factory=lambda: np.full(3, math.nan))
    #: whether the objective looks as if it had only one valley
    is_bowl: bool = False

    @classmethod
    def of(cls, space: Space) -> "InitialGuessRule":
        """Return a rule that has no start yet."""
        return cls(np.full(space.dimension, math.nan), np.full(space.dimension, math.nan))

    @classmethod
    def loaded(cls, state: Mapping[str, Any]) -> "InitialGuessRule | None":
        """Return the rule in the state of an algorithm, if it has one."""
        if f"{_PREFIX}leg" not in state:
            return None
        return cls(**{one.name: copy(state[_PREFIX + one.name]) for one in fields(cls)})

    def state(self) -> dict[str, Any]:
        """Return the entries for the state of an algorithm."""
        return {_PREFIX + name: copy(value) for name, value in vars(self).items()}

    @property
    def has_start(self) -> bool:
        """Whether there is a guess or an earlier result."""
        return not math.isnan(self.start[0])

    def offer(self, row: Rows, f: float, violation: float) -> None:
        """Note the result of the guess, or an earlier one; the best becomes the anchor."""
        if self.leg == FIRST and f < math.inf and (violation, f) < tuple(self.score):
            self.anchor = row.copy()
            self.score = np.array([violation, f])

    def holds(self, samples: Samples) -> bool:
        """Note a generation; return whether the next is drawn at the anchor, with shorter steps."""
        if self.score[1] == math.inf or not (self.leg == FIRST or self.is_holding):
            return False
        self.is_holding = samples.share_below(self.score) < _LUCKY
        if self.leg == FIRST:
            self.leg = NARROW if self.is_holding else WIDE
            self.wide_sigma = float(samples.sigma)
            self.wide_quartiles = np.array(samples.quartiles(self.score))
        else:
            self.is_holding |= self._reaches_other_valleys(samples)
        self.moves += self.is_holding
        return self.is_holding

    def _reaches_other_valleys(self, samples: Samples) -> bool:
        """Return whether samples that beat a good anchor may well lie in the valleys beside it."""
        shrunk = samples.sigma / self.wide_sigma
        if shrunk >= _BOWL_STEPS:
            rise = samples.quartiles(self.score)[2]
            self.is_bowl = bool(rise <= shrunk**_BOWL_POWER * self.wide_quartiles[2])
        if self.is_bowl and shrunk <= _BOWL_STEPS:
            return False
        return bool(samples.sigma > _SHORT and self._lead(self.score) >= _MIN_LEAD)

    def _size(self, score: Rows) -> float:
        """Return the unit of gains; with a large offset of all values, any would look small."""
        least, _, upper = self.wide_quartiles
        return float(score[0] or np.fmin(abs(score[1]), upper - least))

    def _lead(self, score: Rows) -> float:
        """Return how far a score is ahead of the median first sample, in units of its size."""
        if score[0] == 0 and (self.score[0] > 0 or math.isnan(self.wide_quartiles[1])):
            return _MIN_LEAD  # the first samples have no values to compare with
        part = 0 if score[0] > 0 else 1
        lead, size = self.wide_quartiles[1] + self.score[part] - score[part], self._size(score)
        return float(lead) / size if size else math.inf

    def has_stalled(self, samples: Samples, best: Rows, recent: Rows, window: int) -> bool:
        """Return whether the narrow leg should give way; `best` is the best score so far.

        `recent`, shape (2, generations), has the best and the median key of the last generations,
        and NaN before the first. A run should make progress within `window` generations.
        """
        if self.is_holding and samples.sigma < _MIN_HOLD * self.wide_sigma:
            return True
        size, lead = self._size(best), self._lead(best)
        least, _, upper = samples.quartiles(best)
        # In a bowl, the wide leg would only come the same way again.
        settled = 0.0 if self.is_bowl and not self.is_holding else _SETTLED * size
        if upper - least <= settled:
            return True
        # The less the best point stands out from the first samples, the more it has to gain.
        window *= 2 if lead > _CLEAR_LEAD else 1
        return _stagnates(recent[:, -window:], size / max(1.0, lead) / max(1.0, lead))

    def widen(self) -> None:
        """Note that the wide leg begins."""
        self.leg = WIDE
        self.is_holding = False
        self.moves += 1


def _stagnates(recent: Rows, needed: float) -> bool:
    """Return whether the later half of some generations neither gains enough nor converges."""
    if not np.isfinite(recent).all():
        return False
    course, half = np.array([recent[0], recent[1] - recent[0]]), (recent.shape[1] + 1) // 2
    level, spread = median(course[:, :half])
    later_level, later_spread = median(course[:, half:])
    return bool(level - later_level <= needed and later_spread >= _CONVERGING * spread)
