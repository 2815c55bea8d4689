"""A user's moves, mutations and crossovers: how they are found, called and checked."""

import reprlib
from collections.abc import Callable
from contextlib import suppress
from inspect import signature
from numbers import Real
from typing import Any, TypeAlias

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms.algorithm import Array, Rows
from paropt_hpc.metaheuristics.space import Space
from paropt_hpc.runs.user_code import import_callable

Operator: TypeAlias = Callable[..., Any]
_PROBES = 16  # calls that must be repeatable


def is_own(value: object) -> bool:
    """Return whether an option is a function, or names one as ``module:function``."""
    return callable(value) or (isinstance(value, str) and ":" in value)


class UserOperator:
    """A function of some points of a space and a generator, which makes another point."""

    def __init__(self, option: str, value: Operator | str, space: Space, points: int = 1) -> None:
        if not is_own(value) or hasattr(value, "address") or hasattr(value, "argtypes"):
            raise ConfigError(
                f"{option} must be a Python or numba.njit function, or 'module:function', "
                f"got {value!r}"
            )
        self.function = value if callable(value) else import_callable(f"algorithm.{option}", value)
        self._option, self._space, self._is_probed = option, space, False
        whole = np.bool_ if space.is_only("binary") else np.int64
        self._dtype = np.float64 if "real" in space.kinds else whole
        self._check_arguments(["x", "rng"] if points == 1 else ["first", "second", "rng"])

    def _check_arguments(self, names: list[str]) -> None:
        try:
            with suppress(ValueError):  # it has no signature
                signature(self.function).bind(*names)
        except TypeError as error:
            raise ConfigError(f"{self._option} must take ({', '.join(names)}): {error}") from None

    def points(self, rows: Rows) -> Array:
        """Return rows as the function takes them: new vectors in the user's units."""
        return self._space.vectors(rows, fixed=False).astype(self._dtype)

    def rows(self, points: Array) -> Rows:
        """Return the rows of the function's points; numbers are clipped to their bounds."""
        rows = self._space.snapped(self._space.rows_of(points))
        is_order = np.array(self._space.kinds) == "permutation"
        if (wrong := (np.isnan(points) | is_order & (rows != points)).any(axis=1)).any():
            wanted = "keep each number of a permutation once" if is_order.any() else "give numbers"
            found = np.array2string(points[wrong.argmax()], max_line_width=10**6, threshold=50)
            raise ConfigError(f"{self._option} must {wanted}, got {found}")
        return rows

    def probe(self, *points: Array) -> list[Any]:
        """Return what some calls return, after checking that every rank would get the same."""
        runs = []
        for _ in range(2):
            rng = np.random.default_rng(0)
            calls = [self._call(points, rng) for _ in range(_PROBES)]
            runs.append([point for point, _ in calls])
        if not np.array_equal(runs[0], runs[1], equal_nan=True):
            raise ConfigError(
                f"{self._option} gave different points for the same arguments, so ranks and "
                "resumed runs would differ; take all random numbers from its argument rng"
            )
        return [returned for _, returned in calls]

    def apply(self, rng: np.random.Generator, *parents: Rows) -> Rows:
        """Return a new row for each row of the parents."""
        each = list(zip(*map(self.points, parents), strict=True))
        if not each:
            return parents[0]
        if not self._is_probed:
            self.probe(*each[0])
            # Equal parents have equal children, whatever the random numbers.
            self._is_probed = len(parents) == 1 or not np.array_equal(*each[0])
        return self.rows(np.array([self._call(points, rng)[0] for points in each]))

    def __call__(self, *arguments: Any) -> Rows:
        """Return a new row for single rows, which the generator follows."""
        *rows, rng = arguments
        child: Rows = self.apply(rng, *(row[None] for row in rows))[0]
        return child

    def _call(self, points: tuple[Array, ...], rng: np.random.Generator) -> tuple[Array, Any]:
        """Return the new point, and what the function has returned."""
        first, *others = (point.copy() for point in points)
        returned = self.function(first, *others, rng)
        if returned is None or isinstance(returned, Real):
            return first, returned
        with suppress(TypeError, ValueError):
            if (point := np.array(returned, np.float64)).shape == first.shape:
                return point, returned
        raise ConfigError(
            f"{self._option} must change its first argument in place, or return one vector of "
            f"{len(first)} numbers, got {reprlib.repr(returned)}"
        )
