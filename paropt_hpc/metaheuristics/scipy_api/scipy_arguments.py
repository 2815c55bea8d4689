"""Reads arguments in the order of `scipy.optimize.differential_evolution`.

Its third and fourth ones are `args` and `strategy`, where `minimize` has `x0` and `evaluations`. A
call is read as SciPy's only if it makes no sense as one of `minimize`.
"""

import warnings
from collections.abc import Callable, Mapping, Sized
from functools import wraps
from inspect import signature
from operator import length_hint
from typing import Any, ParamSpec, TypeVar

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.scipy_api.bounds import space_of
from paropt_hpc.metaheuristics.variable_config import guess_row

_P = ParamSpec("_P")
_T = TypeVar("_T")
_ANY_NUMBER = 256  # of arguments, which only *args takes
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
