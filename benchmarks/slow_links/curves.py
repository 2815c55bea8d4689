"""The choice of learning rates, and the steps to a loss."""

import math
from collections.abc import Callable, Iterable, Mapping
from statistics import mean

from harness.results import Result, read

__all__ = ["best_rate", "rate_text", "search_rate", "steps_over_ddp", "tuned_settings"]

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


def steps_over_ddp(ddp: Mapping[int, float], loss: float) -> float:
    """Return the steps of a run that ends at this loss, over those that DDP needs for it.

    `ddp` has DDP's final loss by the length of its run; the longest is as long as the other run.
    Between two lengths the loss is taken as linear in the logarithm of the steps.
    """
    points = sorted((final, math.log(steps)) for steps, final in ddp.items())
    at = min(max(1, sum(one < loss for one, _ in points)), len(points) - 1)
    (low, longer), (high, shorter) = points[at - 1 : at + 1]
    return max(ddp) / math.exp(longer + (shorter - longer) * (loss - low) / (high - low))


def tuned_settings() -> Result:
    """Return the ``lr`` and ``warmup`` that bench_tuned_ddp.py has found for DDP."""
    reported = [run for run in read("tuned_ddp")["runs"] if run["seed"] == 0]
    longest = max(reported, key=lambda run: run["steps"])
    return {key: longest[key] for key in ("lr", "warmup")}


def _loss(run: Result) -> float:
    return math.inf if math.isnan(run["choose"]) else run["choose"]
