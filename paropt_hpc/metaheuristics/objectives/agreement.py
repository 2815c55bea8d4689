"""When values of one point count as equal, in spite of rounding and noise."""

from collections.abc import Iterable, Sequence
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from paropt_hpc.metaheuristics.number_format import is_coarse

Values = NDArray[np.float64]
Verdict = Literal["holds", "changed", "noisy", "fails"]

#: relative difference of values that other processors, libraries or a spreadsheet may cause
ROUNDING = 1e-5
#: share of the objective's scale, below which a difference between nodes misleads no search
CLEAR = 1e-2
#: multiple of the scatter of repeated values, from which on a difference is no noise
ABOVE_NOISE = 1000
_AMONG_NODES = 1e-4  # relative; a solver amplifies their rounding
_NEGLIGIBLE = 1e-7  # share of the objective's scale
_MAX_SCALE = 0.1  # a larger one may come from a penalty, or from wide bounds
_GRAZING = 1e-6  # violation that rounding may give a point on a constraint
_TIES = 16


def slack(values: ArrayLike, scale: ArrayLike, among_nodes: bool) -> Values:
    """Return how far rounding may change values.

    A value near 0 has no digits to go by. So `scale` is how much they change towards another point.
    """
    size = np.abs(values)
    of_nodes = np.minimum(_AMONG_NODES * size, np.multiply(CLEAR, scale)) * among_nodes
    floor = _NEGLIGIBLE * np.minimum(scale, _MAX_SCALE)
    return np.asarray(np.maximum(ROUNDING * size, of_nodes) + floor)


def needed_draws(first: ArrayLike, second: ArrayLike) -> int:
    """Return how many values must agree before the difference of two values counts.

    The noise of a count or an accuracy has few values, which often agree by chance. Single
    precision hides whether a value is such a fraction.
    """
    both = np.array([first, second], np.float64)
    with np.errstate(over="ignore"):
        is_single = (both.astype(np.float32) == both).all()
    return _TIES if is_single or all(map(is_coarse, (both[0] - both[1]).ravel().tolist())) else 2


def verdict(old: Sequence[float], new: Values, slack: Values, constrained: bool) -> Verdict | None:
    """Return what `new` values, shape (n, outputs), say of `old` ones; None if it takes more."""
    first = new[0]
    if constrained and not old[-1] and 0 < first[-1] <= _GRAZING:
        return "holds"
    gaps = abs(first - old)
    # Excel saves 1.23E-07 with these few digits.
    short = [[float(f"{value:.{digits}g}") for value in first] for digits in (3, 4, 5)]
    if not (differs := (gaps > slack) & ~np.equal(short, old).any(axis=0)).any():
        return "holds"
    scatter = np.minimum(ROUNDING * abs(first) + slack, gaps / ABOVE_NOISE)
    if not (differs := differs & (np.ptp(new, axis=0) <= scatter)).any():
        return "noisy"
    return "changed" if len(new) >= needed_draws(first[differs], np.array(old)[differs]) else None


def is_beyond_noise(old: ArrayLike, draws: ArrayLike) -> bool:
    """Return whether values lie far outside of the range of draws, shape (n, outputs)."""
    gaps = abs(np.median(np.asarray(draws), axis=0) - old)
    return bool((gaps > 2 * np.ptp(np.asarray(draws), axis=0) + ROUNDING * np.abs(old)).any())


def values_text(values: Iterable[float]) -> str:
    """Return the values of an evaluation for a message."""
    return ", ".join(f"{value:.8g}" for value in values) or "no value"
