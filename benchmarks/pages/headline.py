"""The README's table and chart."""

from statistics import mean, median
from typing import NamedTuple

import numpy as np
from harness.layout import hardware, save, span, table, wrapped
from harness.results import Result, read
from matplotlib.figure import Figure
from slow_links.curves import best_rate, rate_text, steps_to

ALONE = "one rank alone"


class Line(NamedTuple):
    """The runs of a method at its best learning rate."""

    rate: str
    curves: np.ndarray  # by seed and point: step and loss
    step_s: list[float]  # of each turn
    step_bytes: float


def lines_of(runs: list[Result]) -> dict[str, Line]:
    """Return the line of each method that has been timed and trained."""
    lines = {}
    for timed in (run for run in runs if "step_s" in run):
        for method, seconds in timed["step_s"].items():
            own = [run for run in runs if run.get("method") == {ALONE: "DDP"}.get(method, method)]
            if own:
                rate = best_rate(own)
                curves = np.array([run["curve"] for run in own if run["lr"] == rate])
                lines[method] = Line(
                    rate_text(rate, own), curves, seconds, timed["step_bytes"][method]
                )
    return lines


def goal_of(lines: dict[str, Line]) -> float:
    """Return the lowest loss, in hundredths, that every run has at its end."""
    return np.ceil(100 * max(line.curves[:, -1, 1].max() for line in lines.values())) / 100


def texts() -> dict[str, str]:
    """Return the headline, and its spread for the guide."""
    runs = read("headline")["runs"]
    lines, about = lines_of(runs), next(run for run in runs if "step_s" in run)
    goal, steps, short, details = goal_of(lines), about["steps"], [], []
    for method, line in lines.items():
        step, losses = median(line.step_s), line.curves[:, -1, 1]
        needed = [steps_to(curve, goal) for curve in line.curves]
        times = np.outer(needed, line.step_s).ravel()
        short.append(
            (method, f"{mean(needed) * step:.0f} s", f"{steps * step:.0f} s", f"{mean(losses):.3f}")
        )
        per_step = f"{line.step_bytes / 1e3:,.0f}", span((1e3 * s for s in line.step_s), ".0f")
        details.append((method, line.rate, *per_step, span(times, ".0f"), span(losses, ".3f")))
    seeds = span((len(line.curves) for line in lines.values()), "d")
    text = (
        f"`PeriodicSync` at its defaults, AdamW for all: a GPT of {about['parameters'] / 1e6:.2f} "
        f"million parameters learns Python code in batches of {about['windows']}, "
        f"on {hardware(about)}. Two emulated hosts have one core each, and 100 Mbit/s. "
        "One rank alone is timed on one core with the whole batch, and given DDP's losses. "
        "The baselines use gloo and clip their gradients. "
        f"Losses come from {seeds} seeds, the time of a step from {about['repeats']} timings. "
        f"Every run reaches a loss of {goal:.2f}."
    )
    heads = ("method", "rate", "kB/step", "ms/step", f"seconds to {goal:.2f}", "final loss")
    return {
        "headline": wrapped(text),
        "headline table": table(
            ("method", f"to loss {goal:.2f}", f"all {steps} steps", "final loss"), short
        ),
        "headline details": table(heads, details),
    }


def draw() -> None:
    """Draw the loss against time, with its range over the seeds."""
    lines = lines_of(read("headline")["runs"])
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    axis = figure.add_subplot(xlabel="seconds at 100 Mbit/s", ylabel="loss, nats per character")
    for method, line in lines.items():
        seconds, losses = line.curves[0, :, 0] * median(line.step_s), line.curves[:, :, 1]
        width = 2.5 if method == "PeriodicSync" else 1.2
        axis.plot(seconds, losses.mean(0), ".-", lw=width, label=method)
        axis.fill_between(seconds, losses.min(0), losses.max(0), alpha=0.15)
    axis.axhline(goal_of(lines), color="gray", ls=":", label="reached by every run")
    axis.set_xlim(left=0)
    axis.grid(alpha=0.3)
    axis.legend()
    save(figure, "slow-links")
