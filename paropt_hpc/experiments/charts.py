"""The plots of an experiment, each as a complete SVG text."""

import io
import itertools
import math
import re
import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from paropt_hpc.experiments.analysis import Analysis, Point
from paropt_hpc.plotting.plot_text import MISSING_GLYPH, legend, literal

if TYPE_CHECKING:
    from matplotlib.axes import Axes


COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#444444")
MARKERS = "osD^vP*"


def draw(analysis: Analysis) -> dict[str, str]:
    """Return title and SVG of every plot; empty without matplotlib."""
    try:
        import matplotlib  # noqa: F401
    except ImportError:
        return {}
    shown = [point for point in analysis.points if point.runs]
    if not shown:
        return {}
    plots: dict[str, Callable[[Axes], None]] = {
        "Loss against time": lambda axes: _losses(axes, shown, "wall_s", "seconds of training"),
        "Loss against epochs": lambda axes: _losses(axes, shown, "epoch", "epochs"),
        "Where the time goes": lambda axes: _time_split(axes, shown),
        "Bytes sent per rank and step": lambda axes: _bytes(axes, shown),
    }
    if len({point.ranks for point in shown}) > 1:
        plots["Speed-up to the target"] = lambda axes: _scaling(axes, analysis, shown)
    return {title: _svg(plot) for title, plot in plots.items()}


def _svg(plot: Callable[["Axes"], None]) -> str:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    settings: Any = {"svg.hashsalt": "paropt", "font.size": 9, "axes.spines.top": False}
    settings |= {"axes.spines.right": False, "svg.fonttype": "none", "savefig.transparent": True}
    with rc_context(settings), warnings.catch_warnings():
        warnings.filterwarnings("ignore", MISSING_GLYPH)  # the browser draws the text
        figure = Figure(figsize=(6.4, 3.4), layout="constrained")
        plot(figure.add_subplot())
        text = io.StringIO()
        figure.savefig(text, format="svg", metadata={"Date": None})
    svg = text.getvalue()[text.getvalue().index("<svg") :]
    # Black parts take the text colour of the page, which may be light or dark.
    svg = re.sub("#000000(?=[^<]*>)", "currentColor", svg)
    return svg.replace("<text", '<text fill="currentColor"')


def _losses(axes: "Axes", points: list[Point], key: str, label: str) -> None:
    """Draw the mean loss of every epoch: all repeats, one colour a point."""
    lines = {}
    for point, color in zip(points, itertools.cycle(COLORS), strict=False):
        for run in point.runs:
            x = [record[key] for record in run.records]
            y = [record["loss"] for record in run.records]
            axes.plot(x, y, color=color, linewidth=1, alpha=0.8)
        lines[axes.lines[-1]] = point.name
    axes.set(xlabel=label, ylabel="training loss", yscale="log")
    legend(axes, lines, frameon=False, fontsize=7)


def _time_split(axes: "Axes", points: list[Point]) -> None:
    names = [literal(point.name) for point in points]
    steps = [max(1, point.runs[0].summary["steps"]) for point in points]
    walls = [1e3 * p.spread("wall_s").median / n for p, n in zip(points, steps, strict=True)]
    communicating = [w * p.spread("comm_share").median for p, w in zip(points, walls, strict=True)]
    computing = [wall - part for wall, part in zip(walls, communicating, strict=True)]
    axes.barh(names, computing, color=COLORS[0], label="computing")
    axes.barh(names, communicating, left=computing, color=COLORS[1], label="communicating")
    axes.invert_yaxis()
    axes.set(xlabel="milliseconds per step")
    axes.legend(frameon=False, fontsize=7)


def _bytes(axes: "Axes", points: list[Point]) -> None:
    axes.barh(
        [literal(p.name) for p in points],
        [p.bytes_per_step.median for p in points],
        color=COLORS[2],
    )
    axes.invert_yaxis()
    axes.set(xlabel="bytes", xscale="symlog")


def _scaling(axes: "Axes", analysis: Analysis, points: list[Point]) -> None:
    groups: dict[tuple[tuple[str, str], ...], list[Point]] = {}
    for point in points:
        groups.setdefault(point.others, []).append(point)
    most = max(point.ranks for point in points)
    axes.plot([1, most], [1, most], color="#bbbbbb", linestyle="--")
    lines = {axes.lines[-1]: "linear"}
    styles = zip(itertools.cycle(COLORS), itertools.cycle(MARKERS), strict=False)
    for (others, group), (color, marker) in zip(groups.items(), styles, strict=False):
        known = [
            (p.ranks, analysis.speedup(p).median) for p in sorted(group, key=lambda p: p.ranks)
        ]
        known = [(ranks, ratio) for ranks, ratio in known if math.isfinite(ratio)]
        if known:
            name = ", ".join(label for _, label in others) or "all"
            axes.plot(*zip(*known, strict=True), color=color, marker=marker)
            lines[axes.lines[-1]] = name
    ticks = sorted({1, *(point.ranks for point in points)})
    axes.set(xlabel="ranks", ylabel="speed-up to the target", xticks=ticks)
    legend(axes, lines, frameon=False, fontsize=7)
