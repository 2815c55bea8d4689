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
_AT_FIRST = 0.6  # of the limit on the pull, which the large first mean gradients hide
_GROWTH = 30  # of the gradients' energy, over its lowest value
_FORGETTING = 1.25  # raises that value in each measurement, since a loss scale may grow slowly
_MIN_DECAY = 0.03  # of the deviations' energy in a step, from which convergence counts as fast
_CHANCE = 1.4  # by which that energy may differ between two samples of a steady run
_EVEN = 1.5  # its largest fall in a step over its smallest; a network's first steps are erratic
_MIN_NOISE = 0.25  # of the mean gradient's energy, below which the nodes' distance does no harm


class Instability(IntEnum):
    """Stored states have these numbers."""

    NONE = 0
    PULL = 1
    OVERSHOOT = 2
    APART = 3
    GROWTH = 4
    FAST = 5  # the only one that can pass
    OWN_WEIGHTS = 6
    SPIKES = 7


REASONS = {
    Instability.PULL: "the nodes' data differ too much for the graph",
    Instability.OVERSHOOT: "the nodes' steps overshoot",
    Instability.APART: "the nodes' parameters are far apart",
    Instability.GROWTH: "the gradients grow",
    Instability.FAST: "the training converges faster than the nodes mix",
    Instability.OWN_WEIGHTS: "the optimizer or the loop undoes the mixing of the parameters",
    Instability.SPIKES: "a rank's gradients have frequent spikes",
}


class Limits(NamedTuple):
    """The values of `Signs` above which there is trouble."""

    pull: float
    overshoot: float
    apart: float


FOR_GOSSIP = Limits(10, 0.27, 0.25)
FOR_OVERLAP = Limits(1.5, 0.18, 0.15)  # whose offsets and parameters follow more slowly


class Past(NamedTuple):
    """What the earlier measurements leave to the next one."""

    step: int = 0  # of the last one
    deviation: float = 0.0  # its `Signs.deviation`
    lowest: float = math.inf  # of the gradients' energy


class Signs(NamedTuple):
    """What a sample shows. What it cannot tell is 0."""

    pull: float  # the lasting part of the deviations' energy, over that of the mean gradient
    overshoot: float  # the correlation of deviation and distance
    apart: float  # the distance over the size of the parameters
    energy: float  # of the gradients
    deviation: float  # the energy of the deviations
    decay: float  # that energy in the sample's first step over its last, if it changes evenly
    noise: float  # the share of the mean gradient's energy that deviations add, unless they last
    steadiness: float  # the correlation of successive mean gradients

    def trouble(self, limits: Limits, step: int, gap: float, past: Past) -> Instability:
        """Judge them, given the graph's second eigenvalue."""
        if self.pull > limits.pull * math.sqrt(gap) * (_AT_FIRST if step == WINDOW else 1):
            return Instability.PULL
        # The first steps are exact, and parameters that begin at zero are small for a while.
        if step > WINDOW and self.overshoot > limits.overshoot:
            return Instability.OVERSHOOT
        if step >= PERIOD and self.apart > limits.apart:
            return Instability.APART
        if self.energy > _GROWTH * past.lowest:
            return Instability.GROWTH
        can_tell = (step == WINDOW or not step % PERIOD) and self.noise > _MIN_NOISE
        is_fast = can_tell and self._decay_over(1, step, past) > _CHANCE
        return Instability.FAST if is_fast else Instability.NONE

    def has_slowed(self, step: int, past: Past) -> bool:
        """Return whether the convergence is well below the rate of `Instability.FAST`."""
        return self._decay_over(0.5, step, past) < 1

    def _decay_over(self, share: float, step: int, past: Past) -> float:
        """Return the deviations' decay since the last measurement, over a share of its limit.

        Noise that shrinks with the error, as in a regression that can fit its data, grows with the
        nodes' distance too. That slows the run once its steps are so long that the noise turns the
        mean gradient as much as the error shrinks.
        """
        decay, steps = self.decay, WINDOW - 1
        if past.step:
            decay, steps = self.deviation and past.deviation / self.deviation, step - past.step
        return decay / math.prod([1 + share * max(_MIN_DECAY, self.steadiness)] * steps)

    def added_to(self, past: Past, step: int) -> Past:
        """Return what the next measurement needs."""
        lowest = min(_FORGETTING * past.lowest, self.energy) if self.energy > 0 else past.lowest
        return Past(step, self.deviation, lowest)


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
    nodes: int,
    total: Callable[[NDArray[np.float32]], NDArray[np.float32]],
) -> tuple[Signs, Values]:
    """Return the signs of all nodes, and their mean parameters in the last step.

    `gradients` and `params` are this node's sample, of shape (WINDOW, entries), and `weight` is its
    share of all ranks. `origin` is near the parameters and equal on all nodes, and keeps their
    distances from cancelling. `total` returns the sum over the nodes, and is called once.
    """
    both = np.array([gradients, params - origin])
    own = np.r_[_products(*both), _mean(params * params), both.ravel()]
    sums = total((weight * own).astype(np.float32)).astype(np.float64)
    products, size, means = sums[: 4 + WINDOW], sums[4 + WINDOW], sums[5 + WINDOW :]
    means = means.reshape(both.shape)
    of_means = _products(*means)
    lasting, along, deviation, distance, *by_step = products - of_means
    deviates, are_apart = (products - of_means)[2:4] > _RESOLUTION * products[2:4]
    falls = np.divide(by_step[:-1], by_step[1:])
    signs = Signs(
        lasting / of_means[2] if deviates else 0.0,
        along / np.sqrt(deviation) / np.sqrt(distance) if deviates and are_apart else 0.0,
        np.sqrt(distance / size) if are_apart else 0.0,
        products[2],
        deviation if deviates else 0.0,
        by_step[0] / by_step[-1] if falls.max() < _EVEN * falls.min() else 0.0,
        deviation / (nodes - 1) / of_means[2] if deviates and 2 * lasting < deviation else 0.0,
        of_means[0] / of_means[2] if of_means[2] else 0.0,
    )
    return Signs(*map(float, signs)), origin + np.nan_to_num(means[1, -1], posinf=0, neginf=0)


def _products(gradients: Values, params: Values) -> Values:
    squared = gradients, params, *gradients
    products = gradients[1:] * gradients[:-1], gradients * params, *(one * one for one in squared)
    return np.array([_mean(one) for one in products])


def _mean(values: Values) -> float:
    """Add in a fixed order."""
    return float(values.cumsum()[-1] / values.size)
