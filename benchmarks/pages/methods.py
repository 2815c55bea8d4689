"""Steps to the same loss against bytes: the chart and table of docs/which-method.md."""

from statistics import mean
from typing import NamedTuple

from harness.layout import save, span, table
from harness.results import Result, read
from matplotlib.figure import Figure
from pages.few_bits import ddp_losses
from slow_links.curves import best_rate, rate_text, steps_over_ddp

from paropt_hpc.kernels import few_bits

RANKS = 4, 16
NAMES = {
    "PeriodicSync": "`PeriodicSync`",
    "Top-k": "Top-k of 1 %",
    "gossip": "gossip on a ring",
    "parameter server": "parameter server",
}


class Point(NamedTuple):
    """The runs of a method on a number of ranks."""

    rate: str
    bits: float  # for each parameter and step, of the rank that sends most
    losses: list[float]
    steps: float  # over DDP's
    spread: tuple[float, float]  # the same for the best and the worst seed


def point_of(runs: list[Result], rate: str, bits: float, baseline: list[Result]) -> Point:
    """Compare runs with DDP's on the same seeds."""
    losses = [run["loss"] for run in runs]
    steps = steps_over_ddp(ddp_losses(baseline, runs), mean(losses))
    each = [steps_over_ddp(ddp_losses(baseline, [run]), run["loss"]) for run in runs]
    return Point(rate, bits, losses, steps, (min(each), max(each)))


def points_of(ranks: int) -> dict[str, Point]:
    """Return the point of each method."""
    gradients = [run for run in read("few_bits_steps")["runs"] if run["task"] == "gpt-adamw"]
    n = next(run["parameters"] for run in read("headline")["runs"] if "parameters" in run)
    others, share = read("methods")["runs"], 2 * (ranks - 1) / ranks
    steps, points = others[0]["steps"], {}
    for bits in 32, 4, 2, 1:
        whole = bits == 32  # whose result does not depend on the ranks
        case = {"ranks": 1 if whole else ranks, "bits": bits, "steps": steps}
        own = [run for run in gradients if case.items() <= run.items()]
        name = "DDP" if whole else f"`compress_gradients`, {bits} bit" + "s" * (bits > 1)
        sent = share * (bits if whole or bits == 1 else 8 * few_bits.nbytes(n, bits) / n)
        points[name] = point_of(own, "0.006" if whole else "DDP's", sent, gradients)
    for method, name in NAMES.items():
        tried = [run for run in others if run["method"] == method]
        rate = best_rate(tried)
        own = [run for run in tried if (run["ranks"], run["lr"]) == (ranks, rate)]
        sent = 8 * mean(run["step_bytes"] for run in own) / n
        points[name] = point_of(own, rate_text(rate, tried), sent, gradients)
    return points


def texts() -> dict[str, str]:
    """Return the table."""
    rows = [
        (
            *(name, ranks, f"{one.bits:#.3g}".rstrip("."), f"**{one.steps:.2f}**"),
            *(span(one.losses, ".2f"), len(one.losses), one.rate),
        )
        for ranks in RANKS
        for name, one in points_of(ranks).items()
    ]
    heads = "method", "ranks", "bits sent", "steps", "final loss", "seeds", "learning rate"
    return {"methods table": table(heads, rows)}


def draw() -> None:
    """Draw a point for each method and number of ranks, with its range over the seeds."""
    figure = Figure(figsize=(8, 4), layout="constrained")
    axis = figure.add_subplot(xscale="log", yscale="log")
    by_ranks = [points_of(ranks) for ranks in RANKS]
    for number, name in enumerate(by_ranks[0]):
        color, both = f"C{number}", [points[name] for points in by_ranks]
        bits, steps = [one.bits for one in both], [one.steps for one in both]
        axis.plot(bits, steps, color=color, lw=2, label=name.replace("`", ""))
        for one, marker in zip(both, "os", strict=True):
            axis.plot([one.bits] * 2, one.spread, color=color, lw=0.7)
            axis.plot(one.bits, one.steps, marker, color=color, ms=7)
    for ranks, marker in zip(RANKS, "os", strict=True):
        axis.plot([], [], marker, color="gray", label=f"{ranks} ranks")
    axis.set_xlabel("bits that the busiest rank sends, for each parameter and step")
    axis.set_ylabel("steps to the same loss, over DDP's")
    low, high = axis.get_ylim()
    ticks = [tick for tick in (1, 1.25, 1.5, 2, 3, 4, 6, 8) if low <= tick <= high]
    axis.set_yticks(ticks, [f"{tick:g}" for tick in ticks])
    axis.xaxis.set_major_formatter("{x:g}")
    axis.minorticks_off()
    axis.grid(alpha=0.3)
    figure.legend(loc="outside right center", frameon=False)
    save(figure, "methods")
