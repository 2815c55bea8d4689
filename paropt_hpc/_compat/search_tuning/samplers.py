"""Samplers that suggest parameters and a budget, instead of rows."""

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc import metaheuristics as today
from paropt_hpc._compat.search_tuning.table import Record
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Categorical, Integer, Space, Status
from paropt_hpc.metaheuristics.space import Rows

__all__ = [
    "SAMPLERS",
    "Bayesian",
    "Grid",
    "Halton",
    "Random",
    "Sampler",
    "SuccessiveHalving",
    "Suggestion",
    "make_sampler",
]


class Suggestion(NamedTuple):
    """Parameters to try, and what to spend on them."""

    params: dict[str, Any]
    budget: int | None = None


class Sampler(ABC):
    """Suggests trials; on rank 0 only.

    Attributes
    ----------
    space : Space
        With named variables.
    limit : int or None
        Trials after which there is nothing left to suggest.
    """

    limit: int | None = None

    def __init__(self, space: Space) -> None:
        if not space.named:
            raise ConfigError("a space to tune needs names: Space({'rate': Real(0.1, 1)})")
        self.space = space

    @abstractmethod
    def suggest(self, number: int) -> Suggestion | None:
        """Return what trial `number` tries; None while that depends on trials still running."""

    def tell(self, record: Record) -> None:  # noqa: B027 -- nothing to learn unless overridden
        """Take what became of a trial, also of one from an earlier run."""


class _Adapter(Sampler):
    def __init__(self, space: Space, successor: today.Sampler) -> None:
        super().__init__(space)
        self._successor, self.limit = successor, successor.limit
        self._running: dict[int, Rows] = {}

    def suggest(self, number: int) -> Suggestion:
        """Return the parameters of a trial; vectors as lists, for JSON."""
        row = self._successor.suggest(number)
        assert row is not None
        self._running[number] = row
        values = self._successor.space.decode(row).items()
        return Suggestion({n: v.tolist() if isinstance(v, np.ndarray) else v for n, v in values})


class Random(_Adapter):
    """The sampler ``random``."""

    def __init__(self, space: Space, seed: int = 0) -> None:
        super().__init__(space, today.Random(space, seed=seed))
        self.seed = seed


class Halton(_Adapter):
    """The sampler ``halton``."""

    def __init__(self, space: Space, seed: int = 0) -> None:
        super().__init__(space, today.Halton(space, seed=seed))


class Grid(_Adapter):
    """The sampler ``grid``, with the integers that stored trials have under their numbers."""

    def __init__(self, space: Space, points: int = 5) -> None:
        variables = dict(space.variables)
        for name, one in variables.items():
            if isinstance(one, Integer) and one.size is None and points > 1:
                scale = np.geomspace if one.log else np.linspace
                values = scale(one.low, one.high, min(points, one.high - one.low + 1))
                variables[name] = Categorical(sorted({round(value) for value in values}))
        super().__init__(space, today.Grid(Space(variables), points=points))


class Bayesian(_Adapter):
    """The samplers ``tpe`` and ``gp``."""

    def __init__(self, space: Space, seed: int = 0, method: str = "tpe", startup: int = 10) -> None:
        if method not in ("tpe", "gp"):
            raise ConfigError(f"method must be tpe or gp, got {method!r}")
        super().__init__(space, today.make_sampler(method, space, seed=seed, startup=startup))

    def tell(self, record: Record) -> None:
        """Learn from a trial; a pruned one counts with its last value."""
        try:
            row = self._running.pop(record.number, None)
            row = self._stored(record.params) if row is None else row
        except ValueError:
            return  # of another space
        value = _value(record)
        values, status = ([value], Status.OK) if math.isfinite(value) else ([], Status.RAISED)
        self._successor.tell(today.Record(record.number, row, values, status))

    def _stored(self, params: dict[str, Any]) -> Rows:
        params = dict(params)
        for name, one in self.space.variables.items():
            if isinstance(one, Categorical):  # JSON has made lists of tuples
                texts = [json.dumps(c, default=repr) for c in (*one.choices, params.get(name))]
                params[name] = one.choices[texts[:-1].index(texts[-1])]
        return self.space.encode(params)


class SuccessiveHalving(Sampler):
    """Many trials with a small budget, the best of them again with a larger one, and so on.

    K. Jamieson and A. Talwalkar, "Non-stochastic best arm identification and hyperparameter
    optimization", AISTATS 2016. A rung is complete before the next one begins, so the result does
    not depend on the number of ranks.

    Parameters
    ----------
    first : Sampler
        Suggests the trials of the first rung; one that does not need to be told anything.
    trials : int
        In the first rung.
    budget : int
        Of a trial of the first rung.
    factor : int
        By which there are fewer trials and more budget from rung to rung.
    rungs : int, optional
        How many there are at most; by default until one trial is left.
    """

    def __init__(
        self,
        first: Sampler,
        trials: int = 27,
        budget: int = 1,
        factor: int = 3,
        rungs: int | None = None,
    ) -> None:
        super().__init__(first.space)
        if factor < 2 or trials < 1 or budget < 1:
            raise ConfigError(
                "factor must be at least 2, trials and budget at least 1, "
                f"got {factor}, {trials}, {budget}"
            )
        self._first, self._factor, self._budget = first, factor, budget
        self._sizes = [trials]
        while self._sizes[-1] >= factor and (rungs is None or len(self._sizes) < rungs):
            self._sizes.append(self._sizes[-1] // factor)
        self.limit = sum(self._sizes)
        self._told: dict[int, Record] = {}

    def suggest(self, number: int) -> Suggestion | None:
        """Return a trial of the first rung, or one of the best of the rung before."""
        rung, begin = 0, 0
        while number >= begin + self._sizes[rung]:
            begin += self._sizes[rung]
            rung += 1
        budget = self._budget * self._factor**rung
        if rung == 0:
            first = self._first.suggest(number)
            return first and Suggestion(first.params, budget)
        before = range(begin - self._sizes[rung - 1], begin)
        if not all(n in self._told for n in before):
            return None
        ranked = sorted(before, key=lambda n: (_value(self._told[n]), n))
        return Suggestion(self._told[ranked[number - begin]].params, budget)

    def tell(self, record: Record) -> None:
        """Take a value."""
        self._told[record.number] = record


def _value(record: Record) -> float:
    good = record.state != "failed" and record.value is not None and record.value == record.value
    return record.value if good and record.value is not None else math.inf


SAMPLERS: dict[str, Callable[[Space, int], Sampler]] = {
    "random": Random,
    "halton": Halton,
    "grid": lambda space, seed: Grid(space),
    "tpe": lambda space, seed: Bayesian(space, seed, "tpe"),
    "gp": lambda space, seed: Bayesian(space, seed, "gp"),
}
"""Samplers by name, made from a space and a seed."""


def make_sampler(name: str, space: Space, seed: int = 0) -> Sampler:
    """Return a sampler by its name.

    Raises
    ------
    ConfigError
        If the name is not one of `SAMPLERS`.
    """
    if name not in SAMPLERS:
        raise ConfigError(f"sampler must be one of {', '.join(SAMPLERS)}, got {name!r}")
    return SAMPLERS[name](space, seed)
