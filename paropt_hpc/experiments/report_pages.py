"""The report of an experiment, as Markdown and as a single HTML file."""

import math
import re
from collections.abc import Callable
from pathlib import Path

import jinja2

from paropt_hpc.experiments.analysis import Analysis, Point, Spread
from paropt_hpc.experiments.charts import draw
from paropt_hpc.experiments.diagnosis import verdicts
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.overwrite_check import refuse_foreign
from paropt_hpc.train.evaluation import MINIMIZED, quantity
from paropt_hpc.train.report import data_size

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
        _formatted(point.bytes_per_step, data_size),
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
