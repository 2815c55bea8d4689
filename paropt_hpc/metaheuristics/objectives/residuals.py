"""A function that returns residuals, as an ordinary objective: their sum of squares.

The residuals travel as an extra, so they pass workers, groups and child processes as the value
does. Only least squares sees them.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.objectives.errors import Fatal
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Results, Rows
from paropt_hpc.metaheuristics.objectives.extra_outputs import Attachment, Extras
from paropt_hpc.metaheuristics.objectives.host_values import on_host

_KEY = "\0residuals"  # no name of a user
_NO_VECTOR = (
    "least squares needs the residuals, such as model(x) - data, but the function has returned "
    "one number; return them in an array, or choose another method"
)


def sum_of_squares(residuals: Rows) -> float:
    """Return the value of some residuals; the same on any processor, unlike a dot product."""
    with np.errstate(over="ignore"):
        return float(np.square(residuals).sum())


def summed(returned: Any) -> Any:
    """Return a result whose value is the sum of squares of the residuals that it had as such."""
    entries = dict(returned) if isinstance(returned, Mapping) else {"value": returned}
    if entries.get("value") is None:
        return returned
    residuals = _as_array(entries["value"])
    if not residuals.ndim:
        if np.isfinite(residuals):
            raise Fatal(_NO_VECTOR)
        return returned  # a failure
    residuals = np.ma.compressed(residuals)
    if not residuals.size:
        raise ValueError("the function has returned no residuals")
    return entries | {"value": sum_of_squares(residuals), _KEY: Attachment(residuals)}


def summed_columns(returned: Any, count: int) -> Any:
    """Return `summed` for `count` points, whose residuals are in the columns of an array."""
    entries = dict(returned) if isinstance(returned, Mapping) else {"value": returned}
    if entries.get("value") is None:
        return returned
    residuals = _as_array(entries["value"])
    if residuals.ndim < 2 or residuals.shape[-1] != count:
        raise Fatal(
            f"with vectorized=True the residuals must have shape (n, {count}), a column for each "
            f"point, got {residuals.shape}"
        )
    each = [summed(residuals[..., i]) for i in range(count)]
    return entries | {key: [one[key] for one in each] for key in ("value", _KEY)}


def _as_array(value: Any) -> Rows:
    array = np.asanyarray(on_host(value))
    if array.dtype.kind not in "fiu":
        raise TypeError(f"residuals must be real numbers, got {array.dtype} in {str(value)[:60]}")
    return array.astype(np.float64)  # a copy, since the function may reuse its array


def split_residuals(extras: Mapping[str, Any] | None) -> tuple[Rows, Extras | None]:
    """Return the residuals among the extras of an evaluation, if any, and the other extras."""
    others = dict(extras or {})
    attachment = others.pop(_KEY, None)
    return np.empty(0) if attachment is None else attachment.values, others or None


class SumOfSquares:
    """The objective `with_residuals`, whose function is `summed`, without these residuals."""

    def __init__(self, with_residuals: Objective) -> None:
        self.with_residuals = with_residuals
        self.outputs, self.constrained = with_residuals.outputs, with_residuals.constrained
        self.repeatable = with_residuals.repeatable

    def __getattr__(self, name: str) -> Any:
        return getattr(self.with_residuals, name)

    def __call__(self, x: Rows) -> Results:
        """Evaluate the rows."""
        results = self.with_residuals(x)
        extras = {i: split_residuals(one)[1] for i, one in (results.extras or {}).items()}
        return results._replace(extras={i: one for i, one in extras.items() if one} or None)
