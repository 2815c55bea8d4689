"""The report of an experiment, as Markdown and as a single HTML file with plots in SVG."""

import io
import itertools
import math
import re
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jinja2

from paropt_hpc._util.byte_sizes import bytes_text
from paropt_hpc.experiments.analysis import Analysis, Point, Spread
from paropt_hpc.experiments.diagnosis import verdicts
from paropt_hpc.plotting.plots import MISSING_GLYPH, legend, literal
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.overwrite_check import refuse_foreign
from paropt_hpc.train.evaluation import MINIMIZED, quantity

HEADER = (
    "run",
    "reached the target",
    "time to target",
    "speed-up",
    "epochs to target",
    "test accuracy",
    "samples/s",
    "time per epoch",
    "communication",
    "variation",
    "sent per step",
)

# The last character of each match has a meaning in Markdown: also that of a list or an emoji.
_MARKUP = re.compile(r"[\\`*\[\]<>|$~&#]|(?<![^\W_])_|_(?![^\W_])|^(?:[-+]|\d+[.)])(?= )|:(?=\w+:)")

_BRIEF = 6  # the first columns, which fit on a terminal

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
    names = [literal(point.name) for point in points]
    axes.barh(names, [point.bytes_per_step.median for point in points], color=COLORS[2])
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
        group.sort(key=lambda point: point.ranks)
        known = [(point.ranks, analysis.speedup(point).median) for point in group]
        known = [(ranks, ratio) for ranks, ratio in known if math.isfinite(ratio)]
        if known:
            name = ", ".join(label for _, label in others) or "all"
            axes.plot(*zip(*known, strict=True), color=color, marker=marker)
            lines[axes.lines[-1]] = name
    ticks = sorted({1, *(point.ranks for point in points)})
    axes.set(xlabel="ranks", ylabel="speed-up to the target", xticks=ticks)
    legend(axes, lines, frameon=False, fontsize=7)


def overview(analysis: Analysis) -> tuple[list[str], list[list[str]]]:
    """Return header and rows of the most important figures, medians alone."""
    rows = [[row[0], *(cell.split(" (")[0] for cell in row[1:_BRIEF])] for row in table(analysis)]
    figure = _header(analysis)[_BRIEF - 1].removeprefix("test ")
    return ["run", "reached", "time", "speed-up", "epochs", figure], rows


def _header(analysis: Analysis) -> list[str]:
    return [name.replace("accuracy", "RMSE") if analysis.regression else name for name in HEADER]


def table(analysis: Analysis) -> list[list[str]]:
    """Return one row of figures per point, with the columns of `HEADER`; medians with extremes."""
    return [_row(analysis, point) for point in analysis.points]


def _row(analysis: Analysis, point: Point) -> list[str]:
    return [
        point.name,
        f"{point.arrived} of {len(point.runs)}",
        _formatted(point.seconds_to_target, lambda value: f"{value:.3g} s"),
        _formatted(analysis.speedup(point), lambda value: f"{value:.2f}"),
        _formatted(point.epochs_to_target, lambda value: f"{value:g}"),
        _formatted(point.spread("test_rmse"), quantity)
        if analysis.regression
        else _formatted(point.spread("test_accuracy"), lambda value: f"{value:.4f}"),
        _formatted(point.spread("samples_per_s"), lambda value: f"{value:,.0f}"),
        _formatted(point.epoch_seconds, lambda value: f"{value:.3g} s"),
        _formatted(point.spread("comm_share"), lambda value: f"{value:.0%}"),
        _formatted(point.spread("comm_variation"), lambda value: f"{value:.0%}"),
        _formatted(point.bytes_per_step, bytes_text),
    ]


def _formatted(spread: Spread, form: Callable[[float], str]) -> str:
    """Write a median, with the extremes where they differ from it."""
    if not math.isfinite(spread.median):
        return "-"
    median, low, high = map(form, spread)
    return median if low == high else f"{median} ({low} to {high})"


def markdown(analysis: Analysis) -> str:
    """Return the report as Markdown: the table and the verdicts."""
    lines = [f"# {_escaped(analysis.title)}", "", _preamble(analysis), ""]
    lines += [f"| {' | '.join(_header(analysis))} |", f"|{'---|' * len(HEADER)}"]
    lines += [f"| {' | '.join(map(_escaped, row))} |" for row in table(analysis)]
    lines += ["", "## What it means", "", *(f"- {_escaped(text)}" for text in verdicts(analysis))]
    return "\n".join(lines) + "\n"


def _escaped(text: str) -> str:
    """Return a text in one line that Markdown shows as it is."""
    return _MARKUP.sub(lambda found: f"{found[0][:-1]}\\{found[0][-1]}", " ".join(text.split()))


def write_report(analysis: Analysis, folder: Path) -> list[Path]:
    """Write ``report.md`` and ``report.html`` into a folder; return their paths."""
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("paropt_hpc.experiments", "."),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    page = environment.get_template("report.html.j2").render(
        title=analysis.title,
        preamble=_preamble(analysis),
        header=_header(analysis),
        rows=table(analysis),
        verdicts=verdicts(analysis),
        plots=draw(analysis),
    )
    texts = {"report.md": markdown(analysis), "report.html": page}
    refuse_foreign(folder, [*texts], "--dir")
    for name, text in texts.items():
        write_atomically(folder / name, text)
    return [folder / name for name in texts]


def _preamble(analysis: Analysis) -> str:
    target = analysis.target
    relation = "at most" if target.metric in MINIMIZED else "at least"
    return (
        f"The target is a {target.words} of {relation} {target.value:g}. Figures are medians, with "
        "the extremes of the repeats in brackets. Speed-up is the ratio of the times to the "
        "target, against the same settings on the fewest ranks."
    )
