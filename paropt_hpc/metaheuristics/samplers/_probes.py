"""Ever shorter steps around a start that the exploration has not beaten; see ``keep_start``.

The step of a probe follows from its number, so any number of them may run at a time.
"""

import math
from dataclasses import dataclass

import numpy as np

from paropt_hpc.metaheuristics.record import Record, best_of
from paropt_hpc.metaheuristics.space import Rows, Space

_HALVINGS = 6  # if even these steps do not beat the start, it is a local minimum


@dataclass
class Probes:
    """Keeps track of the start and of the best result; points are shares of the ranges."""

    space: Space
    #: the numbers of the first probes, and their step size
    first: range
    sigma: float
    guess: Rows | None = None
    #: the result of the guess, or a better earlier one
    start: Record | None = None
    best: Record | None = None
    #: whether a probe has beaten the start
    has_won: bool = False

    def share(self, row: Rows) -> Rows:
        """Return a row as shares of the ranges."""
        share: Rows = (row - self.space.lower) / (self.space.upper - self.space.lower)
        return share

    def distance(self, row: Rows, other: Rows) -> float:
        """Return the step size at which one row is a typical sample around the other."""
        return math.sqrt(np.mean((self.share(row) - self.share(other)) ** 2))

    @property
    def anchor(self) -> Rows | None:
        """The best point, unless that is far from the start; before its result, the guess."""
        if self.start is None or self.best is None:
            return self.guess if self.best is None else None
        is_near = self.distance(self.best.row, self.start.row) < self.sigma
        return self.best.row if is_near else None

    def _halvings(self, number: int) -> int:
        return (number - self.first.start) // len(self.first)

    def draw(self, number: int, rng: np.random.Generator) -> Rows | None:
        """Return the probe of a number, or None if that is for the usual search."""
        if self.has_won or self._halvings(number) > _HALVINGS or (anchor := self.anchor) is None:
            return None
        step = self.sigma / 2 ** self._halvings(number)
        point = self.share(anchor) + step * rng.standard_normal(len(anchor))
        reflected: Rows = np.abs(point - 2 * np.rint(point / 2))
        return reflected

    def note(self, record: Record) -> float | None:
        """Note any result; return the length of its step if it improves on the anchor."""
        if record.number < 0 or (record.number == 0 and self.guess is not None):
            self.start = best_of([record, *filter(None, [self.start])])
        anchor, before = self.anchor, self.best
        self.best = best_of([record, *filter(None, [before])])
        if anchor is None or before is None or self.best is before:
            return None
        return self.distance(record.row, anchor) or None
