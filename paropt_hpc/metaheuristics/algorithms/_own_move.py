"""The loops of annealing around a user's move; Numba compiles them if it has compiled the move."""

import importlib
import math
from functools import lru_cache
from numbers import Real

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms._own_operators import Operator, UserOperator
from paropt_hpc.metaheuristics.algorithms.algorithm import Array, Rows
from paropt_hpc.metaheuristics.space import Space

_WALK, _COMPILED_WALK = 10, 5000  # moves that outweigh the bookkeeping of an evaluation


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
    loop: Operator = njit(loop_of(move, njit(_copy, inline="always")))
    return loop
