"""What the nodes' updates tell about a run of gossip; no MPI.

A node's *update* is the input of a step less the result of the step before. Its *deviation* is that
less the mean update of all nodes. A measurement has a sample of two successive updates.

- Mixing momentum suits deviations that are smooth. If successive ones are anticorrelated, each step
  takes back a part of the last: the nodes *overshoot*, as plain SGD does at a high rate.
- If the deviations still point where they did half the run ago, the nodes *pull apart*. Adam then
  lets them vote where it should add their gradients, since each divides by its own second moment.

Nothing here depends on BLAS or on the processor, so that all ranks decide alike.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Values = NDArray[np.float64]

FIRST_STEP = 4  # that measures; the further ones are its doubles
_FIRST_WARNING = 64  # earlier, an optimizer's momentum still remembers the last measurement
_SAMPLED = 1024  # entries
_MIN_DEVIATION = 1e-10  # its energy over that of the updates; less is lost in cancellation
# The correlations of successive deviations at which overshoot begins, and at which it has ended.
# The stronger mixing itself raises them to about -0.08.
_BEGINS, _ENDS = -0.15, 0.05
# Below these correlations of the deviations and of the mean updates, the optimizer itself
# oscillates. If it has momentum, stronger mixing would then make it diverge.
_MIN_CORRELATION, _MIN_OF_MEANS = -0.5, -0.6
_MIN_PULL = 0.7
_MIN_LASTING = 0.05  # of the norm; a momentum of 0.9 keeps less of an outlier for 32 steps


class Findings(NamedTuple):
    """What the measurements of a run have shown. Only `direction` differs between nodes."""

    overshoots: bool = False
    pulls_apart: bool = False  # or once did
    direction: Values | None = None  # the last deviations, scaled to a joint norm of at most 1
    norm: float = 0.0  # by which they were divided


def next_measurement(steps: int) -> int:
    """Return the first step after so many that measures; steps count from 1."""
    return max(FIRST_STEP, 1 << steps.bit_length())


def sampled_places(size: int) -> NDArray[np.int64]:
    """Return one index from each of some equal parts of a vector; stored states rely on them."""
    count = min(size, _SAMPLED)
    parts = np.arange(count + 1, dtype=np.int64)
    edges = parts * size // max(1, count)
    # A fixed stride could meet the same column of every row.
    return edges[:-1] + (parts[:-1] ** 2 * 2654435761 >> 11) % np.diff(edges)


@np.errstate(all="ignore")
def updates_of(inputs: Values, results: Values, precisions: Values) -> Values:
    """Return the updates, without what the rounding of a result to its array's dtype explains."""
    updates = inputs - results
    return np.where(abs(updates) < precisions * abs(results), 0, updates)


@np.errstate(all="ignore")
def measured(
    before: Findings, step: int, updates: Values, ranks: Values, total: Callable[[Values], Values]
) -> Findings:
    """Return the findings after a measurement, or `before` if its sample is zero or not finite.

    Parameters
    ----------
    before : Findings
    step : int
    updates : ndarray, shape (2, nodes, entries)
        Of the step before and of this one, for the nodes that the caller stands for.
    ranks : ndarray, shape (nodes, 1)
        Of each of them. They are its weight, since the noise of a node falls with them.
    total : callable
        Returns the sum of a vector over all callers. It is called once.
    """
    first, second = weighted = ranks * updates
    earlier = np.zeros_like(first) if before.direction is None else before.direction
    own = [
        _sum(ranks),
        len(ranks),
        _sum(first * updates[0]),
        _sum(second * updates[1]),
        _sum(first * updates[1]),
        _sum((first + second) * earlier),  # the mean update drops out, as deviations sum to 0
        _sum(np.square(second * updates[1])),
        _sum(ranks * np.square(earlier)),
        _sum(np.square(ranks * np.square(earlier))),
    ]
    sums = total(np.concatenate([own, weighted.sum(axis=1).ravel()]))
    weight, nodes, *products, along, fourths, earlier_squares, earlier_fourths = sums[: len(own)]
    means = sums[len(own) :].reshape(2, -1) / weight
    of_means = weight * np.array([_sum(means[i] * means[j]) for i, j in ((0, 0), (1, 1), (0, 1))])
    of_deviations = products - of_means
    has_deviations = of_deviations[:2] > _MIN_DEVIATION * np.array(products[:2])
    if not (np.isfinite(sums).all() and has_deviations.all()):
        return before

    norm = math.sqrt(2 * _sum(of_deviations[:2]))
    # The number of entries that carry a sample (Kish, 1965). Few can correlate by chance.
    carrying = products[1] ** 2 / fourths * (1 - 1 / nodes)
    earlier_carrying = earlier_squares**2 / earlier_fourths * (1 - 1 / nodes)
    has_lasted = step >= _FIRST_WARNING and norm > _MIN_LASTING * before.norm
    return Findings(
        _overshoots(before, _correlation(of_deviations), _correlation(of_means), carrying),
        before.pulls_apart or (has_lasted and _is_pull(along / norm, earlier_carrying)),
        (updates - means[:, None]).sum(axis=0) / norm,
        norm,
    )


def _overshoots(before: Findings, correlation: float, of_means: float, entries: float) -> bool:
    if correlation <= _MIN_CORRELATION or of_means <= _MIN_OF_MEANS:
        return False
    if before.overshoots:
        return bool(correlation < _ENDS)
    return bool(correlation < _BEGINS and correlation * np.sqrt(entries) < -2)


def _is_pull(correlation: float, entries: float) -> bool:
    """Return whether it is high, and by Fisher's transformation four standard errors above 0."""
    return bool(correlation > _MIN_PULL and correlation > math.tanh(4 / np.sqrt(entries)))


def _correlation(products: Values) -> float:
    """Return that of two vectors, from their squared norms and their inner product."""
    return float(products[2] / np.sqrt(products[0]) / np.sqrt(products[1]))


def _sum(values: Values) -> np.float64:
    """Add in a fixed order."""
    return np.float64(values.cumsum()[-1])
