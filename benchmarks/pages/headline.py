"""The time to DDP's final loss: the README's table and chart."""

from collections import defaultdict
from statistics import median
from typing import NamedTuple

import numpy as np
from harness.layout import hardware, save, span, table, wrapped
from harness.results import Result, read
from matplotlib.figure import Figure
from slow_links.curves import best_rate

NAMES = {
    "compress_gradients": "`compress_gradients`, 4 bits",
    "PeriodicSync": "`PeriodicSync`",
    "PowerSGD": "DDP with PowerSGD, matrix rank 4",
    "float16": "DDP with float16",
    "DDP": "DDP",
    "alone": "one host alone",
}


class Line(NamedTuple):
    """A method at its best learning rate."""

    rate: float
    curves: dict[int, np.ndarray]  # by the length of the run; by seed and point: step and loss
    step_s: list[float]  # of each turn
    step_bytes: float

    def loss(self, length: int) -> float:
        """Return the mean final loss of the runs of one length."""
        return float(self.curves[length][:, -1, 1].mean())

    def length_for(self, goal: float) -> int:
        """Return the length of the shortest runs that reach a loss."""
        return min(length for length in self.curves if self.loss(length) <= goal)

    def steps_to(self, goal: float) -> float:
        """Return the length that ends at a loss, interpolated between the two nearest."""
        enough = self.length_for(goal)
        short = max((length for length in self.curves if length < enough), default=enough)
        return float(np.interp(goal, [self.loss(enough), self.loss(short)], [enough, short]))

    def seconds_to(self, goal: float) -> float:
        """Return the time of those steps."""
        return self.steps_to(goal) * median(self.step_s)


def curves_of(runs: list[Result]) -> tuple[float, dict[int, np.ndarray]]:
    """Return the best rate of a method, and its curves of each length that has several seeds."""
    rate, curves = best_rate(runs), defaultdict(list)
    for run in (run for run in runs if run["lr"] == rate):
        curves[run["steps"]].append(run["curve"])
    return rate, {length: np.array(each) for length, each in curves.items() if len(each) > 1}


def lines_of(runs: list[Result]) -> tuple[dict[str, Line], float]:
    """Return the line of each method, and DDP's final loss."""
    lines = {}
    for method in NAMES:
        timed = next(run for run in runs if method in run.get("step_s", ()))
        trained = "DDP" if method == "alone" else method
        learnt = curves_of([run for run in runs if run.get("method") == trained])
        lines[method] = Line(*learnt, timed["step_s"][method], timed["step_bytes"][method])
    return lines, lines["DDP"].loss(*lines["DDP"].curves)


def texts() -> dict[str, str]:
    """Return the headline, and its details for the guide."""
    runs = read("headline")["runs"]
    (lines, goal), about = lines_of(runs), next(run for run in runs if "step_s" in run)
    short, details = [], []
    for method, line in lines.items():
        ms = [1e3 * seconds for seconds in line.step_s]
        times = f"{line.steps_to(goal):,.0f}", f"{median(ms):.0f}"
        short.append((NAMES[method], *times, f"**{line.seconds_to(goal):.0f}**"))
        enough = line.length_for(goal)
        losses = f"{span(line.curves[enough][:, -1, 1], '.3f')} after {enough:,} steps"
        step = f"{line.step_bytes / 1e3:,.0f}", span(ms, ".0f")
        details.append((NAMES[method], f"{line.rate:g}", *step, losses))
    seeds = min(len(each) for line in lines.values() for each in line.curves.values())
    text = (
        f"A GPT of {about['parameters'] / 1e6:.2f} million parameters learns Python code on two "
        f"emulated hosts that share {hardware(about)} and a link of 100 Mbit/s without added "
        f"latency, until {seeds} seeds reach DDP's final loss of {goal:.3f} on average; the "
        f"seconds are those steps times the median of {len(about['step_s']['DDP'])} timings."
    )
    heads = "method", "learning rate", "kB in a step", "ms in a step", "final losses"
    return {
        "headline": wrapped(text),
        "headline table": table(("method", "steps", "ms in a step", "seconds"), short),
        "headline details": table(heads, details),
    }


def draw() -> None:
    """Draw the loss against time, of the shortest runs that reach DDP's final loss."""
    lines, goal = lines_of(read("headline")["runs"])
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    axis = figure.add_subplot(xlabel="seconds at 100 Mbit/s", ylabel="loss, nats per character")
    for method, line in lines.items():
        curves, name = line.curves[line.length_for(goal)], NAMES[method]
        seconds, losses = curves[0, :, 0] * median(line.step_s), curves[:, :, 1]
        width = 2.5 if name.startswith("`") else 1.2
        axis.plot(seconds, losses.mean(0), ".-", lw=width, label=name.replace("`", ""))
        axis.fill_between(seconds, losses.min(0), losses.max(0), alpha=0.15)
    axis.axhline(goal, color="gray", ls=":", label="DDP's final loss")
    axis.set_xlim(left=0)
    axis.grid(alpha=0.3)
    axis.legend()
    save(figure, "slow-links")
