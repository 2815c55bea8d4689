"""Whole numbers that arrive as floats or as NumPy's scalars.

YAML and TOML read 1e4 as a float, so does argparse with ``type=float``, and a grid of settings
holds NumPy's scalars. They become ints where they enter the package, so that results, agreements
between ranks and stored states are those of the int. Nothing is refused here: 4.5, NaN, True and
"4" stay as they are, for the checks of the function that gets them.
"""

import functools
import inspect
import math
import re
import sys
from collections.abc import Sequence
from numbers import Integral, Real
from typing import Any, TypeVar, cast

_T = TypeVar("_T")
_CALLABLE = re.compile(r"Callable\[.*\]")


def as_int(value: Any) -> Any:
    """Return a number as the int that it equals, also inside sequences; anything else as it is."""
    if value is None or isinstance(value, (int, str, bytes, range)):
        return value
    if isinstance(value, Real):
        is_whole = isinstance(value, Integral) or (math.isfinite(value) and value % 1 == 0)
        return int(cast(Any, value)) if is_whole else value
    if isinstance(value, Sequence):
        items = [as_int(item) for item in value]
        if all(new is old for new, old in zip(items, value, strict=True)):
            return value
        return tuple(items) if isinstance(value, tuple) else items
    # Without NumPy there are no arrays, and the commands start faster.
    if isinstance(value, getattr(sys.modules.get("numpy"), "ndarray", ())):
        return _array_as_int(value)
    return value


def _array_as_int(array: Any) -> Any:
    if array.ndim == 0 and array.dtype.kind in "fiu":  # as `numpy.load` returns a number
        return number if type(number := as_int(array.item())) is int else array
    if array.dtype.kind == "f" and all(type(as_int(one)) is int for one in array.flat):
        return as_int(array.tolist())
    return array


def takes_ints(parameter: inspect.Parameter) -> bool:
    """Return whether a parameter's annotation admits ints, or sequences of them, but no floats."""
    words = re.findall(r"\w+", _CALLABLE.sub("", inspect.formatannotation(parameter.annotation)))
    return "int" in words and not {"float", "Any", "object"} & set(words)


def whole_numbers(target: _T) -> _T:
    """Decorate a function or a dataclass, so that each argument that `takes_ints` is `as_int`.

    Write it directly above the definition, or above ``@dataclass``. It adds a frame to the stack,
    which a warning's `stacklevel` must count. A function for which a fraction of a microsecond
    matters calls `as_int` itself, off its fast path.
    """
    if isinstance(target, type):
        type.__setattr__(target, "__init__", whole_numbers(vars(target)["__init__"]))
        return target
    function = cast(Any, target)
    parameters = list(inspect.signature(function).parameters.values())
    names = {one.name for one in parameters if takes_ints(one)}
    places = [
        slice(place, None if one.kind is one.VAR_POSITIONAL else place + 1)
        for place, one in enumerate(parameters)
        if one.name in names and one.kind <= one.VAR_POSITIONAL
    ]

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        given = list(args)
        for place in places:
            given[place] = map(as_int, given[place])
        for name in names.intersection(kwargs):
            kwargs[name] = as_int(kwargs[name])
        return function(*given, **kwargs)

    vars(call)["integer_names"] = names
    return cast(_T, call)
