"""Test functions with their usual bounds.

They take rows, shape (m, d), and return values, shape (m,). With native ones `Algorithm.advance`
runs in native code.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.metaheuristics.space import Real, Rows, Space


@dataclass(frozen=True)
class Function:
    """A test function, whose minimum is 0.

    Parameters
    ----------
    name : str
    low, high : float
        Bounds of every column.
    at : float
        Value of every column at the minimum.
    native : int, optional
        Its number in the kernels.
    formula : callable, optional
        Computes the values if the function is not native.
    """

    name: str
    low: float
    high: float
    at: float = 0.0
    native: int | None = None
    formula: Callable[[Rows], Rows] | None = field(default=None, repr=False)

    def __call__(self, x: Rows) -> Rows:
        """Return the values, shape (m,), of rows, shape (m, d)."""
        if self.formula is not None:
            return self.formula(x)
        f = np.empty(len(x))
        implementation().evaluate(self.native, np.ascontiguousarray(x, np.float64), f)
        return f

    @whole_numbers
    def space(self, dimension: int) -> Space:
        """Return the space of vectors within the bounds."""
        return Space(Real(self.low, self.high, size=dimension))


def _griewank(x: Rows) -> Rows:
    j = np.sqrt(np.arange(1, x.shape[1] + 1))
    return (x * x).sum(axis=1) / 4000 - np.cos(x / j).prod(axis=1) + 1


def _schwefel(x: Rows) -> Rows:
    offset = 418.9828872724339  # the value of the minimum, at 420.96874635998202
    return offset * x.shape[1] - (x * np.sin(np.sqrt(np.abs(x)))).sum(axis=1)


def _levy(x: Rows) -> Rows:
    w = 1 + (x - 1) / 4
    inner = (w[:, :-1] - 1) ** 2 * (1 + 10 * np.sin(np.pi * w[:, :-1] + 1) ** 2)
    last = (w[:, -1] - 1) ** 2 * (1 + np.sin(2 * np.pi * w[:, -1]) ** 2)
    return np.sin(np.pi * w[:, 0]) ** 2 + inner.sum(axis=1) + last


FUNCTIONS = {
    one.name: one
    for one in (
        Function("sphere", -5.12, 5.12, native=0),
        Function("rastrigin", -5.12, 5.12, native=1),
        Function("rosenbrock", -5.0, 10.0, at=1.0, native=2),
        Function("ackley", -15.0, 30.0, native=3),
        Function("griewank", -600.0, 600.0, formula=_griewank),
        Function("schwefel", -500.0, 500.0, at=420.96874635998202, formula=_schwefel),
        Function("levy", -10.0, 10.0, at=1.0, formula=_levy),
    )
}


def function(name: str) -> Function:
    """Return a function by its name, one of `FUNCTIONS`."""
    if name not in FUNCTIONS:
        raise ConfigError(f"function must be one of {', '.join(FUNCTIONS)}, got {name!r}")
    return FUNCTIONS[name]
