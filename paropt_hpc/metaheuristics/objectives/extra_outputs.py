"""The entries beside ``"value"`` of an objective that returns a dict.

An array of numbers is kept as nested lists, which JSON can carry between ranks and into a cell.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray
from pydantic_core import to_json

from paropt_hpc.metaheuristics.objectives import returned_constraints
from paropt_hpc.metaheuristics.objectives.failure_log import FAILURE_LOG, Cause
from paropt_hpc.metaheuristics.objectives.host_values import on_host

Extra: TypeAlias = bool | int | float | str | list[Any]
Extras: TypeAlias = dict[str, Extra]

_MAX_TEXT = 32_000  # characters; a cell of a spreadsheet holds little more
_NUMBERS = (float, int, bool)
_REMEDY = "save it to a file that is named after evaluation_name(), or compute it again at the end"


@dataclass(frozen=True)
class Attachment:
    """An entry of this package, which travels whole and is removed before any table sees it."""

    values: NDArray[np.float64]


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
        return on_host(returned), None
    return _value(returned), _extras(returned.items()) or None


def _value(returned: Mapping[Any, Any]) -> Any:
    if "value" in returned:
        return on_host(returned["value"])
    return Cause(f"returned a dict without the key 'value'; it has {str([*returned])[:200]}")


def _extras(entries: Iterable[tuple[Any, Any]]) -> Extras:
    return {
        str(key): one if type(one) in _NUMBERS and key != "constraints" else _cell(key, one)
        for key, one in entries
        if one is not None and key != "value"
    }


def joined_result(value: Any, extras: Extras | None) -> Any:
    """Undo `split_result`."""
    return {"value": value, **extras} if extras else value


def split_batch(returned: Any, count: int) -> Batch:
    """Return `split_result` for `count` rows; an entry without that length belongs to each."""
    if not isinstance(returned, Mapping):
        return returned if isinstance(returned, Batch) else Batch(on_host(returned), None)
    columns = {key: _column(key, one, count) for key, one in returned.items() if key != "value"}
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
    if all(one == values[0] for one in values):
        return values[0]
    if all(isinstance(one, list) for one in values):
        with suppress(ValueError):  # their shapes differ
            return np.mean(values, axis=0).tolist()
    are_numbers = all(type(one) in (int, float) for one in values)
    return sum(values) / len(values) if are_numbers else values[0]


def with_arrays(extras: Extras) -> dict[str, Any]:
    """Return extras as the user gets them."""
    return {key: np.array(one) if isinstance(one, list) else one for key, one in extras.items()}


def array_text(values: list[Any]) -> str:
    """Return the cell of an array, or a note if it is too large for one."""
    text = to_json(values).decode()
    return text if len(text) <= _MAX_TEXT else _note(np.shape(values))


def _note(shape: tuple[int, ...]) -> str:
    return f"not kept: an array of shape {shape} needs more than {_MAX_TEXT:,} characters"


def _column(key: Any, entry: Any, count: int) -> Sequence[Any]:
    if key == returned_constraints.KEY and not isinstance(entry, str | None):
        values = returned_constraints.as_numbers(entry)
        if count > 1 and values.size and values.shape[-1:] != (count,):
            raise ValueError(f"{key!r} must have shape (constraints, {count}), got {values.shape}")
        return [*values.reshape(values.size // count, count).T]
    values = on_host(entry)
    is_sequence = isinstance(values, list | tuple) or (hasattr(values, "ndim") and values.ndim > 0)
    if not (is_sequence and len(values) == count):
        return [values] * count
    return values.tolist() if getattr(values, "ndim", 0) == 1 else [*values]


def _cell(key: Any, entry: Any) -> Any:
    """Return a number or an array of any library as one of Python, and all else as text."""
    if key == returned_constraints.KEY and not isinstance(entry, str):
        return returned_constraints.as_numbers(entry).ravel().tolist()
    if isinstance(entry := on_host(entry), np.ndarray | np.generic) and entry.size == 1:
        entry = math.nan if np.ma.is_masked(entry) else entry.item()
    if type(entry) in _NUMBERS or isinstance(entry, Attachment):
        return entry
    if isinstance(entry, np.ndarray | list | tuple) and (array := _numbers(entry)) is not None:
        return _kept(key, array)
    if isinstance(entry, np.ndarray):
        entry = (entry if entry.size <= _MAX_TEXT else entry.flat[:_MAX_TEXT]).tolist()
    if not isinstance(entry, str) and isinstance(entry, Real):
        return int(entry) if isinstance(entry, Integral) else float(entry)
    text = str(entry).replace("\0", "\\x00")  # with NUL, a file passes for UTF-16
    if len(text) > _MAX_TEXT:
        _warn(key, f"is cut at {_MAX_TEXT:,} characters")
    return text[:_MAX_TEXT]


def _numbers(entry: Any) -> NDArray[Any] | None:
    with suppress(ValueError):  # its parts differ in shape
        if (array := np.asanyarray(entry)).dtype.kind in "fiub":
            return np.ma.filled(array.astype(float), np.nan) if np.ma.is_masked(array) else array
    return None


def _kept(key: Any, array: NDArray[Any]) -> list[Any] | str:
    if 2 * array.size <= _MAX_TEXT:  # a digit and a comma, at least
        values: list[Any] = (array.astype(float) if array.dtype.kind == "f" else array).tolist()
        if array_text(values).startswith("["):
            return values
    _warn(key, f"is {_note(array.shape)}")
    return _note(array.shape)


def _warn(key: Any, fate: str) -> None:
    if (log := FAILURE_LOG.get()) is not None:
        log.warn_once(str(key), f"the further output {key!r} {fate}; {_REMEDY}")
