"""A user's moves, mutations and crossovers: how they are found, checked and called in a loop."""

import importlib
import math
import reprlib
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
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

_WALK, _COMPILED_WALK = 10, 5000  # moves that outweigh the bookkeeping of an evaluation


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
        return self.apply(rng, *(row[None] for row in rows))[0]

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


class UserMove(UserOperator):
    """The option `move` of ``shared-sa``; `prepare` it before all else."""

    def __init__(self, value: Operator | str, space: Space, walk: int | None) -> None:
        super().__init__("move", value, space)
        self._is_compiled = hasattr(self.function, "py_func")
        self._walk, self._is_in_place = walk, True
        #: moves in a walk; 0 if the function does not return its change of the value
        self.length = 0
        self._rng = np.random.Generator(np.random.PCG64(0))  # Numba is slow to adopt a new one

    def prepare(self, row: Rows) -> None:
        """Find out what the function returns, once; it may work only on points like this one."""
        if self._is_probed:
            return
        returned = self.probe(self.points(row))
        changes = [isinstance(one, Real) and not isinstance(one, bool) for one in returned]
        if all(changes):
            self.length = self._walk or (_COMPILED_WALK if self._is_compiled else _WALK)
        elif self._walk or any(changes):
            raise ConfigError(
                "a walk needs a move that always returns its change of the value, got "
                f"{type(returned[changes.index(False)]).__name__}; return 0.0 for no change"
            )
        self._is_in_place, self._is_probed = all(np.ndim(one) == 0 for one in returned), True

    def neighbors(self, row: Rows, count: int, key: int) -> Rows:
        """Return rows that are one move away."""
        rows, rng = np.tile(row, (count, 1)), self._seeded(key, 0)
        if not self._is_compiled:
            return self.apply(rng, rows)
        points = self.points(rows)
        _compiled(_move_each if self._is_in_place else _replace_each, self.function)(points, rng)
        return self.rows(points)

    def walks(
        self, row: Rows, key: int, samples: int, plan: tuple[float, ...], begin: int, end: int
    ) -> Rows:
        """Return a line for each walk: its last point, its change, and `samples` rises or zeros.

        `plan` has the last arguments of the function that `_walk` returns.
        """
        move = self.function
        walk = _compiled(_walk, move) if self._is_compiled else _walk(move, np.copyto)
        start, n = self.points(row), len(row)
        lines = np.zeros((end - begin, n + 1 + samples))
        for number, line in enumerate(lines, begin):
            x, rng = start.copy(), self._seeded(key, number)
            line[n] = walk(x, start.copy(), start.copy(), rng, line[n + 1 :], *plan)
            line[:n] = x
        return lines

    def _seeded(self, key: int, number: int) -> np.random.Generator:
        self._rng.bit_generator.state = np.random.PCG64([key, number]).state
        return self._rng


def _move_each(move: Operator, copy: Operator) -> Operator:
    def loop(points: Array, rng: np.random.Generator) -> None:
        for i in range(len(points)):
            move(points[i], rng)

    return loop


def _replace_each(move: Operator, copy: Operator) -> Operator:
    def loop(points: Array, rng: np.random.Generator) -> None:
        for i in range(len(points)):
            moved = move(points[i].copy(), rng)
            if len(moved) != len(points[i]):
                raise ValueError("move must return a vector as long as x")
            copy(points[i], moved)

    return loop


def _walk(move: Operator, copy: Operator) -> Operator:
    def loop(
        x: Array, trial: Array, best: Array, rng: np.random.Generator, rises: Rows,
        length: int, temperature: float, sign: float, record: float,
    ) -> float:  # fmt: skip
        """Take Metropolis steps; end at the best point if its change is below `record`."""
        change, lowest = 0.0, record
        for left in range(length, 0, -1):
            rise = sign * move(trial, rng)
            if left <= len(rises):
                rises[left - 1] = rise
            if math.isfinite(rise) and (
                rise <= 0
                or (rise < 40 * temperature and rng.random() < math.exp(-rise / temperature))
            ):
                copy(x, trial)
                change += rise
                if change < lowest:
                    lowest = change
                    copy(best, x)
            else:
                copy(trial, x)
        if lowest < record:
            copy(x, best)
            return lowest
        return change

    return loop


def _copy(to: Array, source: Array) -> None:
    """Copy a vector; in Numba this compiles and runs faster than assigning to a slice."""
    for i in range(len(to)):
        to[i] = source[i]


@lru_cache(maxsize=16)
def _compiled(loop_of: Operator, move: Operator) -> Operator:
    njit = importlib.import_module("numba").njit
    return njit(loop_of(move, njit(_copy, inline="always")))
