"""What a calibration needs of a program with measurements, or of a function of residuals."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from paropt_hpc.metaheuristics.calibration.levenberg_marquardt import Minimum
from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.space import Rows

#: the number of an evaluation, and its row
Task = tuple[int, list[float]]


class Simulation(NamedTuple):
    """An evaluation of a model, as plain values."""

    number: int
    row: list[float]
    #: the counterparts of all measured values, or a function's residuals; empty if it has failed
    values: list[float]
    status: int
    cause: str
    seconds: float
    #: of each quantity: the RMS error that printing adds to its residuals; release 0.4 saved none
    rounding: Sequence[float] = ()
    #: what the interpolation has added to each value; empty if nothing
    bias: Sequence[float] = ()
    extras: Extras | None = None


class Model(Protocol):
    """Simulates points, and judges their values; local."""

    #: see `Residuals.precision`
    precision: float
    #: that an evaluation may take; 0 without a limit
    seconds_allowed: float
    #: evaluations that each of several ranks runs at a time
    at_once: int
    #: see `refine_many`
    patience: float

    def simulate(self, tasks: Sequence[Task], observe: Callable[[Simulation], bool]) -> None:
        """Evaluate points, and start no further one once `observe` has returned False."""
        ...

    def counts(self, total: int) -> list[int]:
        """Return how many of all values each quantity has."""
        ...

    def residuals(self, values: Rows) -> Rows:
        """Return the residuals of simulated values, shape (n,) or (m, n)."""
        ...

    def is_poor(self, minimum: Minimum) -> bool:
        """Return whether a minimum leaves a tenth of the data's variance unexplained."""
        ...

    def needed(self, minimum: Minimum, is_guessed: bool) -> int:
        """Return the number of starts for a minimum, to which a guess of the user may have led."""
        ...

    def report(
        self, best: Simulation, columns: Columns, minimum: Minimum | None, fault: str | None
    ) -> dict[str, Any]:
        """Return the entry ``fit`` of the summary; see `fit_report`."""
        ...
