"""The settings of the variables, and a starting guess in their units."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

import numpy as np
from pydantic import model_validator

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms.algorithm import numbers
from paropt_hpc.metaheuristics.objectives.config import idle_setting
from paropt_hpc.metaheuristics.space import (
    Binary,
    Categorical,
    Fixed,
    Integer,
    Permutation,
    Real,
    Rows,
    Space,
    Variable,
)
from paropt_hpc.metaheuristics.variables import needs_asinh
from paropt_hpc.settings import Positive, PositiveFloat, Section

MAX_VARIABLES = 1_000_000
_RESOLVED = 1e-6  # share of its range from which on a linear scale has ten digits of a value
_OF_VARIABLE = {
    "real": ("kind", "low", "high", "log", "size", "step", "asinh"),
    "integer": ("kind", "low", "high", "log", "size", "step"),
    "categorical": ("kind", "choices"),
    "binary": ("kind", "size"),
    "permutation": ("kind", "size"),
}


class VariableConfig(Section):
    """A variable of the search. ``name = 2.5`` is short for ``name = { value = 2.5 }``."""

    kind: Literal["real", "integer", "categorical", "binary", "permutation"] = "real"  # type
    low: float | None = None  # smallest value of a real or an integer
    high: float | None = None  # largest value of a real or an integer
    log: bool = False  # search on a logarithmic scale
    # search a real linearly near 0, and in a root of x beyond; default: for bounds like 1e20
    asinh: bool | None = None
    size: Positive | None = None  # length of a vector or a permutation
    choices: list[Any] | None = None  # values of a categorical
    step: PositiveFloat | None = None  # of a real or an integer: only low, low + step, ...
    value: Any = None  # fixes the variable at this value, whatever its bounds or choices

    @model_validator(mode="before")
    @classmethod
    def _from_value(cls, values: Any) -> Any:
        if isinstance(values, list):
            raise ValueError(
                f"a variable cannot be the list {values}; write {{ low = 0, high = 1 }}, "
                '{ kind = "categorical", choices = [...] } or { value = [...] }'
            )
        return {"value": values} if isinstance(values, str | int | float) else values

    @classmethod
    def prepare(cls, values: dict[str, Any]) -> None:
        """Point to `choices`, which is often called `values`."""
        if "values" in values:
            raise ValueError("a variable has no values; did you mean choices?")

    def build(self, name: str) -> Variable | Fixed:
        """Return the variable."""
        try:
            return self._build()
        except ConfigError as error:
            raise ConfigError(f"space.{name}: {error}") from None

    def _build(self) -> Variable | Fixed:
        if self.value is not None:
            return self._fixed(self.value)
        if idle := idle_setting(self, _OF_VARIABLE[self.kind]):
            raise ConfigError(f"{idle} does nothing with kind = {self.kind!r}")
        if self.kind in ("real", "integer"):
            return self._number()
        if self.kind == "categorical":
            choices = self.choices or []
            return Fixed(choices[0]) if len(choices) == 1 else Categorical(choices)
        if self.kind == "binary":
            return Binary(self.size)
        return Permutation(self.size or 0)

    def _number(self) -> Real | Integer | Fixed:
        low, high, step = self.low, self.high, self.step
        if low is None or high is None:
            raise ConfigError("low and high must be set")
        if self.kind == "real":
            if low == high and np.isfinite(low):
                return self._fixed(low)
            return Real(low, high, self.log, self.size, step, asinh=self.asinh)
        if not (low.is_integer() and high.is_integer()):
            raise ConfigError(f"bounds must be whole numbers, got {low} and {high}")
        if step and not step.is_integer():
            raise ConfigError(f"the step of an integer must be whole, got {step}")
        if low == high:
            return self._fixed(int(low))
        return Integer(int(low), int(high), self.log, self.size, int(step) if step else None)

    def _fixed(self, value: Any) -> Fixed:
        if self.size is None:
            return Fixed(value)
        if isinstance(value, list) and len(value) != self.size:
            raise ConfigError(f"value must be one number or {self.size}, got {value}")
        return Fixed(np.full(self.size, value))


def build_space(variables: dict[str, VariableConfig]) -> Space:
    """Return the space of named variables."""
    sizes = {name: variable.size or 1 for name, variable in variables.items()}
    if (total := sum(sizes.values())) > MAX_VARIABLES:
        raise ConfigError(
            f"a search has at most {MAX_VARIABLES:,} variables, got {total:,}; "
            f"lower space.{max(sizes, key=sizes.__getitem__)}.size"
        )
    return Space({name: variable.build(name) for name, variable in variables.items()})


def guess_row(space: Space, guess: Any, setting: str) -> Rows:
    """Return the row of a guess, which messages call `setting`; ConfigError if it is no point.

    It has values by name, where a variable that is left out starts at its centre; or it is a vector
    as `Space.vectors` returns it, with or without the fixed variables.
    """
    vector = space.vectors((space.lower + space.upper) / 2, fixed=False)
    named = guess if isinstance(guess, Mapping) else _by_name(space, guess, setting)
    for name, value in named.items():
        if name not in space.variables and name not in space.fixed:
            raise ConfigError(f"{setting} has {name!r}; the variables are {', '.join(space.names)}")
        if name in space.fixed:
            if np.any(np.asarray(value) != space.fixed[name]):
                raise ConfigError(f"{setting}: {name} is fixed at {space.fixed[name]}, got {value}")
            continue
        variable = space.variables[name]
        try:
            choice = isinstance(variable, Categorical)
            vector[space.columns[name]] = variable.encode(value) if choice else value
        except (TypeError, ValueError):
            vector[space.columns[name]] = np.nan
    inside = space.contains(vector)
    for name, variable in space.variables.items():
        if not inside[space.columns[name]].all():
            raise ConfigError(
                f"{setting}: {name or 'x'} must be a value of {variable}, got {named[name]!r}"
            )
    return space.rows_of(vector)


def mean_rows(space: Space, start: Any, setting: str) -> Rows:
    """Return the first mean of CMA-ES, or two corners, as rows; it may lie between integers."""
    vectors = numbers(setting, start)
    if vectors.shape[-1:] != (space.dimension,):
        return guess_row(space, start, setting)
    low, high = space.vectors(np.array([space.lower, space.upper]), fixed=False)
    for vector in vectors.reshape(-1, space.dimension):
        if ((vector < low) | (vector > high)).any():
            guess_row(space, vector, setting)  # names the variable
    return space.rows_of(vectors)


def _by_name(space: Space, guess: Any, setting: str) -> dict[str, Any]:
    """Return the parts of a vector by the names of their variables."""
    vector = np.atleast_1d(numbers(setting, guess))
    sizes = {name: variable.size or 1 for name, variable in space.variables.items()}
    if vector.shape != (space.dimension,):
        sizes = {name: sizes.get(name) or np.size(space.fixed[name]) for name in space.names}
    if vector.shape != (total := sum(sizes.values()),):
        raise ConfigError(f"{setting} must have {total} numbers, got shape {vector.shape}")
    named = {}
    for name, part in zip(sizes, np.split(vector, np.cumsum([*sizes.values()])), strict=False):
        value = part.squeeze().tolist()
        choices = dict(enumerate(getattr(space.variables.get(name), "choices", ())))
        named[name] = choices.get(value, value) if choices else value
    return named


def chosen_scales(
    space: Space, guess: Any, stored: Mapping[str, VariableConfig] | None
) -> dict[str, bool | None]:
    """Return `Real.asinh` for each variable whose bounds may stand for infinity.

    They do not if the guess is of their size. The variables of a `stored` run keep their scale.
    """
    wide = {name: one for name, one in space.variables.items() if needs_asinh(one)}
    if stored is not None or not wide:
        return {name: stored[name].asinh for name in wide if stored and name in stored}
    scales: dict[str, bool | None] = dict.fromkeys(wide, True)
    with suppress(ConfigError, TypeError, ValueError):  # there is no guess, or it gets refused
        named = guess if isinstance(guess, Mapping) else _by_name(space, guess, "the guess")
        for name in wide.keys() & named.keys():
            ranges = (space.upper - space.lower)[space.columns[name]]
            scales[name] = bool((np.abs(named[name]) < _RESOLVED * ranges).any())
    return scales
