"""Tells from a sample of the last steps whether the tracked gradient can be trusted; no MPI.

A node's *deviation* is its gradient less the mean of all nodes, and its *distance* is the same for
its parameters. Nothing here depends on BLAS or on the processor, so that all ranks decide alike.
"""

import math
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Values = NDArray[np.float64]

WINDOW = 4  # steps of a sample
PERIOD = 32  # steps between two measurements, after those of the start
_SAMPLED = 512  # entries
_RESOLUTION = 1e-5  # of a difference of sums in float32
_GROWTH = 30  # of the gradients' energy, over its lowest value
_FORGETTING = 1.25  # raises that value in each measurement, since a loss scale may grow slowly


class Trouble(IntEnum):
    """Stored states have these numbers."""

    NONE = 0
    PULL = 1
    OVERSHOOT = 2
    APART = 3
    GROWTH = 4


REASONS = {
    Trouble.PULL: "the nodes' data differ too much for the graph",
    Trouble.OVERSHOOT: "the nodes' steps overshoot",
    Trouble.APART: "the nodes' parameters are far apart",
    Trouble.GROWTH: "the gradients grow",
}


class Limits(NamedTuple):
    """The values of `Signs` above which there is trouble."""

    pull: float
    overshoot: float
    apart: float


FOR_GOSSIP = Limits(10, 0.3, 0.25)
FOR_OVERLAP = Limits(1.5, 0.18, 0.15)  # whose offsets and parameters follow more slowly


class Signs(NamedTuple):
    """What a sample shows. What it cannot tell is 0."""

    pull: float  # the lasting part of the deviations' energy, over that of the mean gradient
    overshoot: float  # the correlation of deviation and distance
    apart: float  # the distance over the size of the parameters
    energy: float  # of the gradients

    def trouble(self, limits: Limits, step: int, gap: float, lowest: float) -> Trouble:
        """Judge them, given the graph's second eigenvalue and the lowest earlier energy."""
        if self.pull > limits.pull * math.sqrt(gap):
            return Trouble.PULL
        # The first steps are exact, and parameters that begin at zero are small for a while.
        if step > WINDOW and self.overshoot > limits.overshoot:
            return Trouble.OVERSHOOT
        if step >= PERIOD and self.apart > limits.apart:
            return Trouble.APART
        return Trouble.GROWTH if self.energy > _GROWTH * lowest else Trouble.NONE

    def lowest_after(self, lowest: float) -> float:
        """Return the lowest energy for the next measurement."""
        return min(_FORGETTING * lowest, self.energy) if self.energy > 0 else lowest


def sampled_places(size: int) -> NDArray[np.int64]:
    """Return one index from each of some equal parts of a vector; stored states rely on them."""
    count = min(size, _SAMPLED)
    parts = np.arange(count + 1, dtype=np.int64)
    edges = parts * size // max(1, count)
    # A fixed stride could meet the same column of every row.
    return edges[:-1] + (parts[:-1] ** 2 * 2654435761 >> 11) % np.diff(edges)


@np.errstate(all="ignore")
def measured(
    gradients: Values,
    params: Values,
    origin: Values,
    weight: float,
    total: Callable[[NDArray[np.float32]], NDArray[np.float32]],
) -> tuple[Signs, Values]:
    """Return the signs of all nodes, and their mean parameters in the last step.

    Parameters
    ----------
    gradients, params : ndarray, shape (WINDOW, entries)
        This node's sample.
    origin : ndarray, shape (entries,)
        Near the parameters, and equal on all nodes. It keeps their distances from cancelling.
    weight : float
        This node's share of all ranks.
    total : callable
        Returns the sum of a vector over the nodes. It is called once.
    """
    both = np.array([gradients, params - origin])
    own = np.r_[_products(*both), _mean(params * params), both.ravel()]
    sums = total((weight * own).astype(np.float32)).astype(np.float64)
    products, size, means = sums[:4], sums[4], sums[5:].reshape(both.shape)
    of_means = _products(*means)
    lasting, along, deviation, distance = products - of_means
    deviates, are_apart = (products - of_means)[2:] > _RESOLUTION * products[2:]
    signs = Signs(
        lasting / of_means[2] if deviates else 0.0,
        along / np.sqrt(deviation) / np.sqrt(distance) if deviates and are_apart else 0.0,
        np.sqrt(distance / size) if are_apart else 0.0,
        products[2],
    )
    return Signs(*map(float, signs)), origin + np.nan_to_num(means[1, -1], posinf=0, neginf=0)


def _products(gradients: Values, params: Values) -> Values:
    pairs = (gradients[1:], gradients[:-1]), (gradients, params), (gradients,) * 2, (params,) * 2
    return np.array([_mean(first * second) for first, second in pairs])


def _mean(values: Values) -> float:
    """Add in a fixed order."""
    return float(values.cumsum()[-1] / values.size)
