"""The choice of learning rates, and the steps to a loss."""

import math
from collections.abc import Callable, Iterable, Sequence
from statistics import mean

import numpy as np
from harness.results import Result

__all__ = ["best_rate", "rate_text", "search_rate", "steps_to"]

MOST_RATES = 5


def search_rate(train: Callable[[float], Result], rate: float) -> list[Result]:
    """Halve or double a rate until both neighbours are worse; return the runs, the best first."""
    runs: dict[float, Result] = {}
    while len(runs) < MOST_RATES:
        untried = [lr for lr in (rate, rate / 2, rate * 2) if lr not in runs]
        if not untried:
            break
        runs[untried[0]] = train(untried[0])
        rate = min(runs, key=lambda lr: _loss(runs[lr]))
    return sorted(runs.values(), key=_loss)


def best_rate(runs: Iterable[Result]) -> float:
    """Return the learning rate with the smallest mean loss on the part of the text for choices.

    Only the rates with the most seeds count, since some rates are good with some seeds only.
    """
    losses: dict[float, list[float]] = {}
    for run in runs:
        losses.setdefault(run["lr"], []).append(_loss(run))
    return min(losses, key=lambda lr: (-len(losses[lr]), mean(losses[lr])))


def rate_text(rate: float, tried: Iterable[Result]) -> str:
    """Return a rate, with a dagger unless a lower and a higher one were tried."""
    rates = [run["lr"] for run in tried]
    return f"{rate:g}" + ("" if min(rates) < rate < max(rates) else "†")


def steps_to(curve: Sequence[Sequence[float]], goal: float) -> float | None:
    """Return the step at which a curve first reaches a loss, interpolated; None if it does not."""
    for index, (step, loss) in enumerate(curve):
        if loss <= goal:
            earlier, higher = curve[max(0, index - 1)]
            return float(np.interp(goal, [loss, higher], [step, earlier]))
    return None


def _loss(run: Result) -> float:
    return math.inf if math.isnan(run["choose"]) else run["choose"]
