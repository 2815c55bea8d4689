"""The entry ``"constraints"`` of an objective's dict: numbers that are at most 0 if feasible."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.objectives.errors import Fatal
from paropt_hpc.metaheuristics.objectives.host_values import on_host

KEY = "constraints"
#: Ends a search without a column of violations. `minimize` then starts anew with one.
UNDECLARED = (
    "the function returns 'constraints', but the search has none; set objective.constrained = "
    "true, or rename this entry"
)


def as_numbers(entry: Any) -> NDArray[np.float64]:
    """Return the entry as an array, or raise TypeError; it may have a name for each constraint."""
    values = on_host([*entry.values()] if isinstance(entry, Mapping) else entry)
    parts = values if isinstance(values, list | tuple) else [values]
    with suppress(ValueError):  # its parts differ in shape
        # True could mean met as well as violated.
        if all(np.asarray(one).dtype.kind in "fiu" for one in parts):
            return np.asarray(np.ma.asarray(values, np.float64).filled(np.nan))
    raise TypeError(
        f"the entry {KEY!r} must be numbers that are at most 0 where they are met, got "
        f"{str(entry)[:80]}"
    )


def excesses_in(extras: Mapping[str, Any] | None) -> NDArray[np.float64] | None:
    """Return by how much each constraint among some extras is violated; None without any."""
    entry = extras.get(KEY) if extras else None
    return np.maximum(entry, 0.0) if isinstance(entry, list) else None


def with_violation(
    value: Any, extras: Mapping[str, Any] | None, outputs: int, *, constrained: bool
) -> Any:
    """Return a value that ends with the total violation of the constraints among its extras.

    If it has a violation already, the larger one counts. Raises `Fatal` unless `constrained`.
    """
    if (excesses := excesses_in(extras)) is None:
        return value
    if not constrained:
        raise Fatal(UNDECLARED)
    with suppress(ValueError):  # the check of the value names its fault
        values = np.asarray(value).ravel()
        if values.dtype.kind in "fiub" and len(values) - outputs in (0, 1):
            return np.append(values[:outputs], np.max([*values[outputs:], excesses.sum()]))
    return value
