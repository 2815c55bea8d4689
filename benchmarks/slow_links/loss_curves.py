"""Compares the loss curves of a method with those of dense training.

A curve has the logarithm of the loss at the start, and after every `PERIOD` steps. `Curves` has a
row for each seed.
"""

import math
from typing import Any

import numpy as np

Curves = np.ndarray
PERIOD = 10  # steps between two losses
WINDOW = 3  # losses that are averaged; an odd number
TOLERANCE = 0.05  # of the control's steps


def decay(step: int, steps: int) -> float:
    """Return the factor on a rate that falls to zero in the second half; steps count from 1."""
    return min(1, 2 * (steps + 1 - step) / steps)


def smoothed(curves: Curves) -> np.ndarray:
    """Return the first loss, and then the centered moving average, as means over the seeds."""
    mean = curves.mean(axis=0)
    return np.r_[mean[0], np.convolve(mean, np.ones(WINDOW) / WINDOW, "valid")]


def steps_to(target: float, curve: np.ndarray) -> float:
    """Return when a smoothed curve first falls to the target, or else its last step."""
    steps = PERIOD * np.r_[0, WINDOW // 2 + np.arange(len(curve) - 1)]
    reached = np.flatnonzero(curve <= target)
    if not reached.size:
        return float(steps[-1])
    around = [reached[0], max(0, reached[0] - 1)]
    return float(np.interp(target, curve[around], steps[around]))


def steps_over_dense(dense: Curves, runs: Curves, constant: Curves | None = None) -> float:
    """Return the runs' steps to the best loss of the dense ones, over the steps of those.

    Runs that fall short count in full, against the dense steps to their own best loss. The result
    is infinite only if the loss ends no lower than it began.

    If the rate decays, `constant` has the dense runs without decay, whose last loss is then the
    target. Curves flatten as the rate vanishes, so the dense ones must reach the target by the
    middle of the decay; otherwise it is their loss at that time.
    """
    baseline = smoothed(dense)
    own = smoothed(runs)
    if not own[-1] < own[0]:
        return math.inf
    target = baseline.min()
    if constant is not None:
        target = max(smoothed(constant)[-1], baseline[: 3 * len(baseline) // 4 + 1].min())
    return steps_to(target, own) / steps_to(max(target, own.min()), baseline)


def excess_loss(dense: Curves, runs: Curves) -> float:
    """Return by what fraction the runs' last loss exceeds that of the dense ones."""
    return float(np.expm1(smoothed(runs)[-1] - smoothed(dense)[-1]))


def never_learns(dense: Curves, runs: Curves) -> bool:
    """Return whether the runs stall, so that a ratio of steps would mean nothing.

    Their loss then stays above a tenth of the first one, and its logarithm falls by less than a
    quarter of what that of the dense runs does.
    """
    baseline = smoothed(dense)
    own = smoothed(runs)
    return bool(own[0] - own[-1] < min(math.log(10), (baseline[0] - baseline[-1]) / 4))


def scores(dense: Curves, runs: Curves, constant: Curves | None = None) -> dict[str, Any]:
    """Return the steps over all seeds and for each, the excess loss, and `never_learns`."""
    given = [dense, runs] if constant is None else [dense, runs, constant]
    by_seed = [steps_over_dense(*(one[[seed]] for one in given)) for seed in range(len(dense))]
    return {
        "steps": steps_over_dense(*given),
        "by_seed": by_seed,
        "excess_loss": excess_loss(dense, runs),
        "never_learns": never_learns(dense, runs),
    }


def is_off(control: dict[str, Any]) -> bool:
    """Return whether other batches alone change the steps too much, for any seed or for all."""
    return any(abs(steps - 1) > TOLERANCE for steps in (control["steps"], *control["by_seed"]))
