"""The warning that a loop gives gradients to gossip, so that nothing holds its models together.

Parameters go on from the last result. Stochastic gradients are drawn anew, whatever the result
was. Gradients without noise are not recognized: they behave like parameters that tend to zero.
"""

import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.averaging import idle_options
from paropt_hpc.gossip import deviation_watch
from paropt_hpc.kernels._array_list import Vector

FIRST_STEP = 8  # parameters that start at zero are at first no larger than their updates
STEPS = 24  # of a series of looks
_SERIES = 2  # in a row, which lead to the warning
_PAUSE = 4  # after a harmless series, in units of the steps so far
_SAMPLED = 512  # entries
_MIN_JUMP = 0.1  # the energy of the way from a result to the next input, over that of the input
_SLOPES = -0.5, 0.25  # of an input over the last result: near 1 for parameters, and 0 for noise
_MIN_DRIFT = 0.6  # the variance of the jumps' running sum over their energy; 0.5 is no drift
_MAX_TRACKING_JUMP = 2.5  # its jump is the difference of two gradients, and its input has one
_GRADIENTS = (
    "paropt: gossip seems to get gradients, since its inputs do not go on from its results, and "
    "the models of the ranks then drift apart; mix the parameters after the optimizer's step, as "
    "in w = gossip(w - lr * gradient), or average the gradients by method='quantized'"
)
_log = logging.getLogger(__name__)

Samples = NDArray[np.float64]  # a row for each step, and a column for each entry


class GradientWatch:
    """Samples the input and the result of some steps in a row, at growing intervals.

    Attributes
    ----------
    wait : float
        The caller subtracts 1 before each step. At 0 it calls `note_input` and `note_result`.
    """

    def __init__(self, *, is_on: bool) -> None:
        self.wait: float = FIRST_STEP if is_on else math.inf
        self._steps = FIRST_STEP
        self._suspicious = 0  # series in a row
        self._rows: list[NDArray[np.floating]] = []  # inputs and results in turn
        self._places = np.empty(0, np.int64)
        self._input = np.empty(0)

    def start(self, *, can_read: bool) -> None:
        """Forget the samples of an earlier vector. Reading one on a GPU would wait for that."""
        self._rows = []
        if not can_read:
            self.wait = math.inf

    def note_input(self, source: Vector) -> None:
        """Keep a sample of a vector on the host."""
        if not self._rows:
            # A fixed stride could meet the same column of every row.
            self._places = np.arange(min(_SAMPLED, source.size)) * 2654435761 % max(1, source.size)
        self._input = source.take(self._places)

    def note_result(self, target: Vector) -> None:
        """Keep a sample, and judge a complete series; warn at most once."""
        self._rows += [self._input, target.take(self._places)]
        self._steps += 1
        self.wait = 1
        if len(self._rows) < 2 * STEPS:
            return
        rows = np.array(self._rows, np.float64)
        self._rows = []
        is_suspicious = are_gradients(inputs=rows[2::2], results=rows[1:-1:2])
        self._suspicious = self._suspicious + 1 if is_suspicious else 0
        if self._suspicious == _SERIES:
            _log.warning(_GRADIENTS)
            self.wait = math.inf
        elif not is_suspicious:
            self.wait = _PAUSE * self._steps
            self._steps *= 1 + _PAUSE


@np.errstate(all="ignore")
def are_gradients(inputs: Samples, results: Samples) -> bool:
    """Return whether inputs are noise, given the result of the step before each; pure."""
    is_finite = np.isfinite(inputs + results).all(axis=0)
    inputs = inputs[:, is_finite]
    results = results[:, is_finite]
    jumps = inputs - results
    jump_energy = np.square(jumps).sum()
    relative_jump = jump_energy / np.square(inputs).sum()
    if not relative_jump > _MIN_JUMP:
        return False
    # Gradient tracking is right, and also gossips noise. But it takes each jump back in the next.
    drift = len(jumps) * jumps.cumsum(axis=0).var(axis=0).sum() / jump_energy
    if drift < _MIN_DRIFT and relative_jump < _MAX_TRACKING_JUMP:
        return False
    # What lasts, such as the pull of a rank's own data, is there in both kinds of arrays.
    inputs = inputs - inputs.mean(axis=0)
    results = results - results.mean(axis=0)
    products = inputs * results
    doubt = 2 * np.sqrt(np.square(products).sum())
    least, most = np.multiply(_SLOPES, min(np.square(inputs).sum(), np.square(results).sum()))
    return bool(least + doubt < products.sum() < most - doubt)


@contextmanager
def gossiping_noise() -> Iterator[None]:
    """Keep the warnings about a user's loop from a benchmark, which has no model."""
    logs = [_log, *map(logging.getLogger, (deviation_watch.LOGGER, idle_options.LOGGER))]
    were_disabled = [log.disabled for log in logs]
    for log in logs:
        log.disabled = True
    try:
        yield
    finally:
        for log, was_disabled in zip(logs, were_disabled, strict=True):
            log.disabled = was_disabled
