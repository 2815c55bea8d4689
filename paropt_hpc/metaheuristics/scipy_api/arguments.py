"""Reads the bounds and the positional arguments of `minimize`, as SciPy's users write them.

Its third and fourth ones are `args` and `strategy`, where `minimize` has `x0` and `evaluations`. A
call is read as SciPy's only if it makes no sense as one of `minimize`.
"""

import logging
import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Set, Sized
from dataclasses import replace
from functools import wraps
from inspect import signature
from itertools import islice
from operator import length_hint
from typing import Any, ParamSpec, TypeVar

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.settings.variables import (
    MAX_VARIABLES,
    VariableConfig,
    chosen_scales,
    guess_row,
)
from paropt_hpc.metaheuristics.space import Categorical, Fixed, Integer, Real, Space, Variable
from paropt_hpc.settings import validate

_log = logging.getLogger(__name__)

_P = ParamSpec("_P")
_T = TypeVar("_T")
_ANY_NUMBER = 256  # of arguments, which only *args takes
_ORDER = (
    *("f", "bounds", "args", "strategy", "maxiter", "popsize", "tol", "mutation", "recombination"),
    *("rng", "callback", "disp", "polish", "init", "atol", "updating", "workers", "constraints"),
    "x0",
)


def space_of(bounds: Any, integrality: Any = None) -> tuple[Space, bool]:
    """Return the space, and whether the function takes its `Space.vectors` rather than values."""
    if isinstance(bounds, Iterator):
        bounds = [*islice(bounds, MAX_VARIABLES + 1)]
    _check_count(bounds)
    if isinstance(bounds, Mapping):
        variables = {name: _variable(one, name) for name, one in bounds.items()}
        return Space(_integral(variables, integrality)), False
    if isinstance(bounds, Variable | Space):
        if integrality is not None and np.any(integrality):
            raise ConfigError("integrality needs bounds as a list or a dict; or use Integer(1, 9)")
        return bounds if isinstance(bounds, Space) else Space(bounds), False
    if hasattr(bounds, "lb") and hasattr(bounds, "ub"):
        bounds = np.column_stack(np.broadcast_arrays(bounds.lb, bounds.ub))
    try:
        variables = _listed(bounds)
    except ConfigError as error:
        if (pairs := _as_corners(bounds)) is None:
            raise
        raise ConfigError(f"{error}; if bounds are (lower, upper), write {pairs}") from None
    return Space(_integral(variables, integrality)), True


def _check_count(bounds: Any) -> None:
    """Refuse too many variables before any is built, which would take a minute."""
    if isinstance(bounds, Variable | Space):
        count = bounds.dimension if isinstance(bounds, Space) else bounds.size or 1
    elif hasattr(bounds, "lb") and hasattr(bounds, "ub"):
        count = max(np.size(bounds.lb), np.size(bounds.ub))
    elif (count := length_hint(bounds) if np.iterable(bounds) else 0) <= MAX_VARIABLES:
        each = bounds.values() if isinstance(bounds, Mapping) else bounds if count else ()
        count += sum((one.size or 1) - 1 for one in each if isinstance(one, Variable))
    if count > MAX_VARIABLES:
        raise ConfigError(
            f"a search has at most {MAX_VARIABLES:,} variables, got {count:,} in bounds; let f "
            "compute them from fewer"
        )


def with_scales(space: Space, x0: Any, stored: Mapping[str, VariableConfig] | None) -> Space:
    """Return a space whose variables have their `chosen_scales`."""
    if not (scales := chosen_scales(space, x0, stored)):
        return space
    variables: dict[str, Any] = {name: Fixed(one) for name, one in space.fixed.items()}
    variables |= space.variables
    variables |= {name: replace(variables[name], asinh=one) for name, one in scales.items()}
    scaled = Space({one: variables[one] for one in space.names} if space.named else variables[""])
    if not space.named:  # the columns of `Space.box` differ in their bounds
        scaled.lower[:], scaled.upper[:] = variables[""].encode([space.lower, space.upper])
    return scaled


def _listed(bounds: Any) -> dict[str, Variable | Fixed]:
    listed = enumerate(bounds if np.iterable(bounds) else ())
    variables = {f"x{i}": _variable(one, i) for i, one in listed}
    if all(isinstance(one, Fixed) for one in variables.values()):
        raise ConfigError(
            "bounds must be a list of pairs (low, high), at least one with low < high, such as "
            f"[(0, 1), (-5, 5)], got {bounds!r}; a starting guess is x0"
        )
    if any(isinstance(one, Categorical) for one in variables.values()):
        raise ConfigError("a vector cannot hold choices; give bounds as a dict of named variables")
    return variables


def _variable(given: Any, name: object) -> Variable | Fixed:
    if isinstance(given, Variable | Fixed):
        return given
    if isinstance(given, str) or not np.iterable(given):
        return Fixed(given)
    if isinstance(given, Mapping):
        return validate(VariableConfig, dict(given), f"bounds[{name!r}]").build(str(name))
    if isinstance(given, range) and given:
        (first, last), step = sorted((given[0], given[-1])), abs(given.step)
        return (
            Integer(first, last, step=step if step > 1 else None) if first < last else Fixed(first)
        )
    if isinstance(given, Set):  # its order differs between processes
        return Categorical(sorted(given, key=str))
    values = list(given)
    if values and all(isinstance(one, str | bool) for one in values):
        return Categorical(values) if len(values) > 1 else Fixed(values[0])
    try:
        low, high = map(float, values)
        return Fixed(low) if low == high and math.isfinite(low) else Real(low, high)
    except (TypeError, ValueError):
        raise ConfigError(
            f"bounds[{name!r}] must be finite numbers (low, high) with low <= high, or a variable "
            f"such as Integer(1, 9) or Categorical([1, 2, 4]), got {given!r}"
        ) from None


def _integral(variables: dict[str, Any], integrality: Any) -> dict[str, Variable | Fixed]:
    """Restrict the marked variables to the integers within their bounds."""
    if integrality is None:
        return variables
    try:
        marks = np.broadcast_to(np.asarray(integrality, float), len(variables)) != 0
    except (TypeError, ValueError):
        raise ConfigError(
            f"integrality must be one truth value, or one for each of the {len(variables)} bounds, "
            f"got {integrality!r}"
        ) from None
    pairs = zip(variables.items(), marks, strict=True)
    return {name: _integers(name, one) if mark else one for (name, one), mark in pairs}


def _integers(name: str, variable: Variable | Fixed) -> Variable | Fixed:
    if isinstance(variable, Fixed) and isinstance(variable.value, float):
        low = high = variable.value
    elif isinstance(variable, Real):
        low, high = variable.low, variable.high
    else:
        return variable
    first, last = math.ceil(low), math.floor(high)
    if first > last:
        raise ConfigError(f"integrality: {name} has no integer from {low} to {high}; widen it")
    if isinstance(variable, Fixed):
        return replace(variable, value=first)
    if first == last:
        return Fixed(first if variable.size is None else np.full(variable.size, first))
    return Integer(first, last, variable.log, variable.size)


def _as_corners(bounds: Any) -> list[tuple[float, float]] | None:
    """Return the pairs of bounds that can be read as (lower, upper), as `curve_fit` takes them."""
    try:
        if any(isinstance(one, range | str) for one in bounds):
            return None
        lower, upper = np.broadcast_arrays(*(np.asarray(one, float) for one in bounds))
    except (TypeError, ValueError):
        return None
    if lower.ndim != 1 or len(lower) < 2 or not (lower < upper).all():
        return None
    return [*zip(lower.tolist(), upper.tolist(), strict=True)]


def warn_of_other_readings(bounds: Any, integrality: Any) -> None:
    """Warn of bounds that look as if they meant something else than they do."""
    _check_count(bounds)
    if isinstance(bounds, Mapping):
        for name, one in bounds.items() if integrality is None else ():
            if isinstance(one, list) and [type(end) for end in one] == [int, int] and min(one) > 0:
                _log.warning(
                    "bounds[%r] = %s is read as all real numbers between them; write a tuple for "
                    "that, Categorical(%s) for the two, or Integer%s", name, one, one, tuple(one),
                )  # fmt: skip
    elif isinstance(bounds, list | tuple | np.ndarray) and (pairs := _as_corners(bounds)):
        # Pairs are usually tuples in a list, and corners lists in a tuple, often with equal ends.
        tuples = all(isinstance(one, tuple) for one in bounds)
        fixes = any(np.ndim(one) and np.ptp(one) == 0 for one in bounds)
        if (isinstance(bounds, tuple) and (fixes or not tuples)) or (fixes and not tuples):
            _log.warning(
                "bounds = %r is read as (low, high) of each variable; if it is (lower, upper), as "
                "for curve_fit, write %s; a list of tuples gets no warning", bounds, pairs,
            )  # fmt: skip


def takes_scipys_order(minimize: Callable[_P, _T]) -> Callable[_P, _T]:
    """Let `minimize` take SciPy's positional arguments, and `func` for `f`."""

    @wraps(minimize)
    def call(*given: Any, **keys: Any) -> Any:
        if "func" in keys and "f" not in keys:
            keys["f"] = keys.pop("func")
        named = dict(zip(_ORDER, given, strict=False))
        if 2 < len(given) <= len(_ORDER) and "args" not in keys and _is_scipys(named, keys):
            if isinstance(named["args"], list):
                named["args"] = tuple(named["args"])
            by_name: Callable[..., Any] = minimize
            return by_name(**named, **keys)
        return minimize(*given, **keys)

    return call


def _is_scipys(named: dict[str, Any], keys: dict[str, Any]) -> bool:
    f, third, fourth = named["f"], named["args"], named.get("strategy")
    if fourth is not None or "maxiter" in named:
        return isinstance(fourth, str) or callable(fourth)
    if not isinstance(third, tuple | list) or not _takes(f, len(third)):
        return False
    if "x0" in keys or not third or not _takes(f, 0):
        return True
    try:
        guess_row(space_of(named["bounds"])[0], third, "x0")
    except ConfigError:  # a point outside the bounds is rather a wrong guess
        return isinstance(third, tuple) and not _is_point(third, named["bounds"])
    return False


def _is_point(values: tuple[Any, ...], bounds: Any) -> bool:
    ends = getattr(bounds, "lb", bounds)
    count = len(ends) if isinstance(ends, Sized) else len(values)
    return len(values) == count and all(np.isscalar(one) for one in values)


def readings_of(f: Callable[..., Any], args: Any) -> list[tuple[Any, ...]]:
    """Return what `f` can take: `args` unpacked as by SciPy, as one argument, or both."""
    if isinstance(args, tuple):
        return [args]
    items = () if args is None else args
    if not np.iterable(items):
        return [(args,)]
    # Counting would use an iterator up, and a sparse matrix refuses it.
    count = length_hint(items, -1) if isinstance(items, Sized) else -1
    is_whole = count < 0 or isinstance(args, str | bytes | Mapping)
    # A decorator takes any number, so its function decides, unless the decorator adds arguments.
    inner = _takes(f, _ANY_NUMBER) and any(_takes(f, n, inner=True) for n in (1, count))
    if not _takes(f, 1, inner=inner):
        return [tuple(items), (args,)] if inner else [tuple(items)]
    if is_whole or not _takes(f, count, inner=inner):
        return [(args,)]
    unpacked = "()" if args is None else "tuple(data)"
    warnings.warn(
        f"args is {type(args).__name__}, not a tuple, and is unpacked into {count} argument(s); "
        f"write args={unpacked} for that, or args=(data,) to pass it as one",
        stacklevel=5,
    )
    return [tuple(items), (args,)]


def _takes(f: Callable[..., Any], count: int, *, inner: bool = False) -> bool:
    """Return whether a function may take a point and `count` further arguments."""
    try:
        parameters = signature(f, follow_wrapped=inner)
    except (TypeError, ValueError):
        return True
    try:
        parameters.bind(*range(1 + count))
    except TypeError:
        return False
    return True
