"""Reads arguments in the order of `scipy.optimize.differential_evolution`.

Its third and fourth ones are `args` and `strategy`, where `minimize` has `x0` and `evaluations`. A
call is read as SciPy's only if it makes no sense as one of `minimize`.
"""

from collections.abc import Callable, Sized
from functools import wraps
from inspect import signature
from typing import Any, ParamSpec, TypeVar

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.bounds import space_of
from paropt_hpc.metaheuristics.variable_config import guess_row

__all__ = ["further_arguments", "takes_scipys_order"]

_P = ParamSpec("_P")
_T = TypeVar("_T")
_ORDER = (
    *("f", "bounds", "args", "strategy", "maxiter", "popsize", "tol", "mutation", "recombination"),
    *("rng", "callback", "disp", "polish", "init", "atol", "updating", "workers", "constraints"),
    "x0",
)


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


def further_arguments(f: Callable[..., Any], args: Any) -> tuple[Any, ...]:
    """Return `args` unpacked as by SciPy; but as one argument if `f` cannot take them so."""
    if isinstance(args, tuple):
        return args
    if args is None or np.iterable(args):
        # An iterator is not counted, since that would use it up.
        count = 0 if args is None else len(args) if isinstance(args, Sized) else None
        if not _takes(f, 1) or (count is not None and _takes(f, count)):
            return () if args is None else tuple(args)
    return (args,)


def _takes(f: Callable[..., Any], count: int) -> bool:
    """Return whether a function may take a point and `count` further arguments."""
    try:
        parameters = signature(f, follow_wrapped=False)
    except (TypeError, ValueError):
        return True
    try:
        parameters.bind(*range(1 + count))
    except TypeError:
        return False
    return True
