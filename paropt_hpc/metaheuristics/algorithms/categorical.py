"""A categorical distribution for each choice or bit, beside the normal distribution of CMA-ES.

The probabilities follow the best samples, and keep a margin, so that no value dies out (R. Hamano
et al., "CatCMA: stochastic optimization for mixed-category problems", GECCO 2024).
"""

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.space import Rows, Space

CHOICES = ("binary", "categorical")
_MARGIN = 0.25  # choices of a sample that are drawn uniformly


class Choices:
    """Draws and counts the choices of a space, by tables of shape (choices, most values)."""

    def __init__(self, space: Space) -> None:
        self.columns = np.isin(space.kinds, CHOICES)
        if self.columns.all():
            raise ConfigError("learn_choices needs a number too, got only choices; use 'fresh-ga'")
        #: the space of the other variables
        self.numbers = Space(
            {k: one for k, one in space.variables.items() if one.kind not in CHOICES}
        )
        self._levels = levels = space.levels[self.columns]
        self.uniform: Rows = (np.arange(levels.max()) < levels[:, None]) / levels[:, None]

    def completed(self, numbers: Rows, table: Rows, rng: np.random.Generator) -> Rows:
        """Return whole rows: these numbers, and choices that are drawn from a table."""
        count, rows = len(numbers), np.empty((len(numbers), len(self.columns)))
        ends = (table + _MARGIN / len(table) * (self.uniform - table)).cumsum(axis=1)
        # Stratified, so that no value gains merely by being drawn more often.
        draws = rng.permuted(np.arange(count) + rng.random((len(table), 1)), axis=1) / count
        picks = np.transpose([*map(np.searchsorted, ends, draws)])
        rows[:, ~self.columns], rows[:, self.columns] = numbers, np.minimum(picks, self._levels - 1)
        return rows

    def moved(self, table: Rows, rows: Rows, weights: Rows) -> Rows:
        """Return a table that has moved toward each row by its weight."""
        picks = np.clip(rows[:, self.columns] + 0.5, 0, self._levels - 1).astype(np.intp)
        table = (1 - weights.sum()) * table
        np.add.at(table, (np.arange(len(table)), picks), weights[:, None])
        return table
