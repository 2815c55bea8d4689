"""The constants with which `tracker` is stable on a graph; no MPI."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.gossip.mixer import Graph
from paropt_hpc.gossip.stable_weights import MOMENTUM_DAMPING, distances, eigenvalues

MOMENTUM = 0.7  # of the move toward the neighbors' parameters
LATE_SHARE = 0.3  # of the gain, if the messages are a step old; more would oscillate

# The largest eigenvalue of I - W, as it is scaled for the gradients and for the parameters.
_MAX_OF_GRADIENTS, _OF_PARAMS = 1.4, 0.8
_FREQUENCIES = 500


class Weights(NamedTuple):
    """What depends on the graph."""

    gain: float
    pull: float
    smoothing: float
    late_smoothing: float  # with overlap
    gap: float  # the second eigenvalue of I - W
    diameter: float


def weights_of(graph: Graph, bits: int, sizes: Sequence[int] = ()) -> Weights:
    """Return those of a connected, symmetric graph; `sizes` are the ranks of its nodes."""
    modes = eigenvalues(graph, sizes).clip(0)
    gain = min(1.0, _MAX_OF_GRADIENTS / modes[-1])
    return Weights(
        gain,
        min(_OF_PARAMS, MOMENTUM_DAMPING.get(bits, 1.0)) / modes[-1],
        _smoothing(gain * modes, is_late=False),
        _smoothing(LATE_SHARE * gain * modes, is_late=True),
        modes[1],
        max(max(distances(graph, node).values()) for node in range(graph.size)),
    )


def _smoothing(modes: NDArray[np.float64], *, is_late: bool) -> float:
    """Return the weight at which a running mean of the tracked gradient has the exact mean's noise.

    In a mode with the eigenvalue a, tracking passes a node's noise through the filter
    (1 - a) (1 - 1/z) / (1 - (1 - a) / z), which lacks the first factor if the messages are late.
    """
    delay = np.exp(-1j * np.pi * (np.arange(_FREQUENCIES) + 0.5) / _FREQUENCIES)
    kept = 1 - modes[:, None]
    power = (abs((1 if is_late else kept) * (1 - delay) / (1 - kept * delay)) ** 2).sum(axis=0)
    low, high = 0.0, 1.0
    for _ in range(20):
        weight = (low + high) / 2
        is_noisier = (power * abs((1 - weight) / (1 - weight * delay)) ** 2).mean() > 1
        low, high = (weight, high) if is_noisier else (low, weight)
    return round(low, 3)
