"""What least squares needs of a search: residuals of points, within a budget."""

from typing import Protocol

from paropt_hpc.metaheuristics.space import Rows, Space


class BudgetSpent(Exception):
    """The budget does not allow these evaluations."""


class Residuals(Protocol):
    """Evaluates points in parallel."""

    space: Space
    #: the least relative error of what a variable contributes to the residuals
    precision: float

    @property
    def left(self) -> float:
        """How many more points the budget allows."""
        ...

    @property
    def has_reached_target(self) -> bool:
        """Whether a misfit was good enough."""
        ...

    def rounding(self, row: Rows) -> Rows:
        """Return the RMS error that printing adds to each residual of an evaluated row, or NaN."""
        ...

    def __call__(self, rows: Rows) -> Rows:
        """Return the residuals of rows, shape (m, n); NaN for a failure. Raises `BudgetSpent`."""
        ...
