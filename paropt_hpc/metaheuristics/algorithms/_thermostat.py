"""The temperature at which annealing accepts a planned share of the moves that raise the value.

J. Lam and J.-M. Delosme, "Performance of a new annealing schedule", DAC 1988, steer by acceptance.
W. Ben-Ameur, "Computing the initial temperature of simulated annealing", Computational Optimization
and Applications 29, 2004, solves for the temperature on a sample of rises.
"""

import math

import numpy as np

from paropt_hpc.metaheuristics.space import Rows

_MAX_SHARE = 0.1
_COOLING = 0.05  # the last share over the first
_MAX_STEPS, _TOLERANCE = 20, 0.02  # of Newton's method


def planned_share(progress: float, size: int, moves: float) -> float:
    """Return the share of rises to accept, from `progress` 0 to 1 in a chain of so many `moves`."""
    # A short chain cannot repair much: with one move per pair of places, one rise in `size` passes.
    hot = min(_MAX_SHARE, math.sqrt(moves) / size**2)
    return float(hot * _COOLING**progress)


def next_temperature(share: float, rises: Rows, last: float) -> float:
    """Return the temperature that accepts a share of sorted rises; the search starts at `last`."""
    if not rises.size:
        return 0.0
    # Below `low` even the least rise passes too seldom; above `high` the small ones alone suffice.
    low = max(float(rises[0]) / -math.log(share), math.ulp(0))
    high = float(rises[int(2 * share * len(rises))]) / math.log(2)
    temperature = last
    for _ in range(_MAX_STEPS):  # Newton's method on the logarithms
        temperature = min(max(temperature, low), high)
        ratios = rises[: np.searchsorted(rises, 50 * temperature)] / temperature
        chances = np.exp(-ratios)
        total, slope = float(chances.sum()), float((ratios * chances).sum())
        error = math.log(share * len(rises) / total)
        if abs(error) < _TOLERANCE:
            break
        temperature *= math.exp(min(max(error * total / slope, -1), 1))
    return temperature
