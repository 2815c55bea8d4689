"""The entries beside ``"value"`` of an objective that returns a dict."""

import math
from collections.abc import Iterable, Mapping, Sequence
from numbers import Integral, Real
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from paropt_hpc.metaheuristics.objectives.failure_log import Cause

Extras: TypeAlias = dict[str, bool | int | float | str]

_MAX_TEXT = 32_000  # characters; a cell of a spreadsheet holds little more
_NUMBERS = (float, int, bool)


class Batch(NamedTuple):
    """What a function of several rows has returned."""

    values: Any
    #: by row
    extras: dict[int, Extras] | None


def split_result(returned: Any) -> tuple[Any, Extras | None]:
    """Return the value in what an objective has returned, and the other entries if there are any.

    If a dict has no value, a `Cause` takes its place. An entry that is None counts as missing.
    """
    if type(returned) is not dict and not isinstance(returned, Mapping):
        return returned, None
    return _value(returned), _extras(returned.items()) or None


def _value(returned: Mapping[Any, Any]) -> Any:
    if "value" in returned:
        return returned["value"]
    return Cause(f"returned a dict without the key 'value'; it has {str([*returned])[:200]}")


def _extras(entries: Iterable[tuple[Any, Any]]) -> Extras:
    return {
        str(key): one if type(one) in _NUMBERS else _cell(one)
        for key, one in entries
        if one is not None and key != "value"
    }


def joined_result(value: Any, extras: Extras | None) -> Any:
    """Undo `split_result`."""
    return {"value": value, **extras} if extras else value


def split_batch(returned: Any, count: int) -> Batch:
    """Return `split_result` for `count` rows; an entry without that length belongs to each."""
    if not isinstance(returned, Mapping):
        return returned if isinstance(returned, Batch) else Batch(returned, None)
    columns = {key: _column(one, count) for key, one in returned.items() if key != "value"}
    lines = (zip(columns, line, strict=True) for line in zip(*columns.values(), strict=True))
    extras = {i: one for i, line in enumerate(lines) if (one := _extras(line))}
    return Batch(_value(returned), extras or None)


def mean_extras(draws: Sequence[Extras | None]) -> Extras | None:
    """Return the mean of each number in the repeats of a point; of other entries, the first."""
    entries: dict[str, list[Any]] = {}
    for draw in filter(None, draws):
        for key, one in draw.items():
            entries.setdefault(key, []).append(one)
    return {key: _mean(values) for key, values in entries.items()} or None


def _mean(values: list[Any]) -> Any:
    vary = len({*values}) > 1 and all(type(one) in (int, float) for one in values)
    return sum(values) / len(values) if vary else values[0]


def _column(entry: Any, count: int) -> Sequence[Any]:
    values = entry.tolist() if hasattr(entry, "tolist") else entry
    return values if isinstance(values, list | tuple) and len(values) == count else [values] * count


def _cell(entry: Any) -> bool | int | float | str:
    """Return a number of any library as one of Python, and all else as text."""
    if getattr(entry, "shape", None) is not None and hasattr(entry, "tolist"):
        if hasattr(entry, "mask") and np.ma.is_masked(entry) and entry.size == 1:
            return math.nan
        entry = entry.item() if math.prod(entry.shape) == 1 else entry.tolist()
    if type(entry) in _NUMBERS:
        return entry
    if not isinstance(entry, str) and isinstance(entry, Real):
        return int(entry) if isinstance(entry, Integral) else float(entry)
    return str(entry).replace("\0", "\\x00")[:_MAX_TEXT]  # with NUL, a file passes for UTF-16
