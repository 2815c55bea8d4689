"""Plots of trainings, searches, calibrations and tunings, from their run folders.

Each ``plot_*`` returns the path of its PNG, or None without matplotlib or with nothing to draw.
"""

import io
import logging
import re
import textwrap
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.runs import overwrite_check, read_metrics
from paropt_hpc.runs.file_errors import exists, is_file
from paropt_hpc.runs.files import replace_file

if TYPE_CHECKING:
    from paropt_hpc.metaheuristics import Columns, Record


_LINES = 1000  # maximum in a plot: nobody could distinguish more

#: matplotlib's warnings, one for each character
MISSING_GLYPH = "Glyph .* missing|Matplotlib currently does not support"

_MAX_CURVES, _SIDE_BY_SIDE = 11, 3


def literal(text: str) -> str:
    """Return a text that is drawn as it is, not as a formula."""
    return re.sub(r"[\x00-\x1f]", " ", text).replace("$", r"\$")


def legend(axes: Any, lines: dict[Any, str], **options: Any) -> None:
    """Draw a legend with the names of lines, also those that start with an underscore."""
    drawn = axes.legend(list(lines), ["name"] * len(lines), **options)
    for text, name in zip(drawn.get_texts(), lines.values(), strict=True):
        text.set_text(literal(name))


def add_fonts(figure: Any) -> None:
    """Give the texts of a figure installed fonts for the characters that the default lacks."""
    from matplotlib import font_manager
    from matplotlib.text import Text

    texts = [text for text in figure.findobj(Text) if not text.get_text().isascii()]
    missing = {ord(letter) for text in texts for letter in text.get_text() if letter.isprintable()}
    default = font_manager.findfont(font_manager.FontProperties())
    installed = sorted(font_manager.fontManager.ttflist, key=lambda font: font.fname != default)
    families = []
    for font in installed:
        if missing and (font.style, font.weight) == ("normal", 400) and "Resort" not in font.name:
            has = missing & font_manager.get_font(font.fname).get_charmap().keys()
            families += [font.name] * bool(has)
            missing -= has
    for text in texts:
        text.set_fontfamily([*text.get_fontfamily(), *families])
    if missing:
        letters = "".join(map(chr, sorted(missing)))
        logging.getLogger(__name__).warning("the plot lacks %s: no installed font has it", letters)


def plot_training(folder: Path) -> Path | None:
    """Draw ``loss.png``: loss and test accuracy, or test RMSE, of a training by epoch."""
    if (figure := new_figure(7, 6)) is None:
        return None
    records = read_metrics(folder)
    epochs = [record["epoch"] for record in records]
    above, below = figure.subplots(2, sharex=True)
    losses = np.array([record["loss"] for record in records], np.float64)  # NaN for None
    above.plot(epochs, losses, ".-")
    above.set_ylabel("training loss, mean of the epoch")
    key, factor, label = "test_accuracy", 100, "test accuracy, %"
    if any("test_rmse" in record for record in records):
        key, factor, label = "test_rmse", 1, "test RMSE, in the units of the label"
    scores = np.array([one[key] for one in records], np.float64)
    below.plot(epochs, factor * scores, ".-", color="C2")
    below.set(xlabel="epoch", ylabel=label)
    below.xaxis.get_major_locator().set_params(integer=True)
    return save_figure(figure, folder / "loss.png")


def plot_losses(runs: Mapping[str, list[dict[str, Any]]], path: Path) -> Path | None:
    """Draw the losses in the metrics of named runs against time, and against the bytes sent."""
    if (figure := new_figure(10, 4)) is None:
        return None
    time, sent = figure.subplots(1, 2, sharey=True)
    for records in runs.values():
        losses = np.array([record["loss"] for record in records], np.float64)  # NaN for None
        time.plot([record["wall_s"] for record in records], losses)
        sent.plot([record["bytes_sent"] / 1e6 for record in records], losses)
    time.set(xlabel="seconds", ylabel="training loss")
    if any((record["loss"] or 0) > 0 for records in runs.values() for record in records):
        time.set_yscale("log")
    sent.set(xlabel="megabytes that rank 0 sent", xscale="log")
    legend(time, dict(zip(time.lines, runs, strict=True)))
    return save_figure(figure, path)


def plot_convergence(folder: Path) -> Path | None:
    """Draw ``convergence.png``: how a search has converged and how diverse it stayed."""
    moments = read_metrics(folder)
    if not moments or (figure := new_figure(7, 6)) is None:
        return None
    evaluations = [moment["evaluations"] for moment in moments]
    above, below = figure.subplots(2, sharex=True)
    # None, if there was no value yet, becomes NaN, which is not drawn.
    best = np.array([moment["best_f"] for moment in moments], np.float64)
    median = np.array([moment["median_f"] for moment in moments], np.float64)
    above.plot(evaluations, best, label="best so far")
    above.plot(evaluations, median, ":", label="median of the generation")
    positive = best[best > 0]
    if not (best < 0).any() and positive.size and positive.max() > 10 * positive.min():
        above.set_yscale("log")
    above.set_ylabel("value")
    above.legend()
    below.plot(evaluations, [moment["diversity"] for moment in moments], color="tab:green")
    below.set(xlabel="evaluations", ylabel="diversity (uniform = 1)", yscale="log")
    return save_figure(figure, folder / "convergence.png")


def plot_evaluations(
    folder: Path, columns: "Columns", records: list["Record"], shares: dict[str, float]
) -> Path | None:
    """Draw ``evaluations.png``: the values of a search over time, and its best points."""
    # The ranks of a training import this module too, and need nothing of search.
    from paropt_hpc.metaheuristics import Status, non_dominated_ranks

    # A spreadsheet may have sorted the table.
    records = sorted(records, key=lambda one: (one.stage != "search", one.generation, one.number))
    done = [record for record in records if record.status == Status.OK]
    if not done or (figure := new_figure(10, 7)) is None:
        return None
    values = np.array([record.values[: columns.outputs] for record in done])
    minimized = values * columns.signs
    best = np.array([not any(record.values[columns.outputs :]) for record in done])  # feasible
    if columns.outputs == 1:
        first = figure.add_subplot(2, 3, (1, 2 if shares else 3))
        numbers = [i for i, record in enumerate(records, 1) if record.status == Status.OK]
        so_far = columns.signs * np.minimum.accumulate(np.where(best, minimized[:, 0], np.inf))
        first.plot(numbers, values, "o", markersize=3, label="evaluations")
        first.step(numbers, so_far, where="post", label="best so far")
        first.set(xlabel="evaluations", ylabel="value")
        if shares:  # unknown for few evaluations
            second = figure.add_subplot(2, 3, 3)
            second.barh(range(len(shares)), shares.values(), tick_label=[*map(axis_label, shares)])
            second.invert_yaxis()
            second.set_xlabel("importance")
        order = np.lexsort((minimized[:, 0], ~best))
        best[order[max(1, len(done) // 10) :]] = False
    else:
        first = figure.add_subplot(2, 1, 1)
        best[best] = non_dominated_ranks(minimized[best]) == 0
        first.plot(*values[~best, :2].T, ".", color="#bbbbbb", label="evaluations")
        first.plot(*values[best, :2].T, "o", color="C1", markersize=4, label="not dominated")
        first.set(xlabel="value 1", ylabel="value 2")
        first.set_xscale(axis_scale(values[:, 0]))
    first.set_yscale(axis_scale(values[:, :2][:, -1]))
    first.legend()
    _parallel(figure.add_subplot(2, 1, 2), columns, done, best)
    return save_figure(figure, folder / "evaluations.png")


def axis_label(name: str) -> str:
    """Return the name of a variable as a label that leaves room for the plot."""
    return "\n".join(map(literal, textwrap.wrap(name, 24)))


def axis_scale(values: NDArray[np.float64]) -> str:
    """Return a logarithmic scale for positive values that span more than two decades."""
    return "log" if values.min() > 0 and values.max() > 100 * values.min() else "linear"


def _parallel(axes: Any, columns: "Columns", done: list["Record"], best: NDArray[np.bool_]) -> None:
    """Draw a line for each point over all variables, the best ones in colour and on top."""
    space = columns.space
    rows = np.array([record.row for record in done])
    shares = (rows - space.lower) / (space.upper - space.lower)
    places = np.arange(space.dimension)
    for chosen, color, width in ((~best, "#cccccc", 0.5), (best, "C1", 1)):
        lines = shares[chosen]
        shown = lines[:: -(-len(lines) // _LINES) or 1].T
        axes.plot(places, shown, ".-", color=color, linewidth=width, markersize=3)
    crowded = len(places) * max(map(len, columns.names)) > 100  # letters that fit side by side
    axes.set_xticks(places, [*map(axis_label, columns.names)], rotation=90 if crowded else 0)
    title = f"the best {best.sum():,} of {len(done):,} in colour"
    axes.set(ylabel="position in the range", title=title)


def new_figure(width: float, height: float) -> Any:
    """Return an empty figure for files, size in inches; None without matplotlib."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        return None
    return Figure(figsize=(width, height), layout="tight")


def save_figure(figure: Any, path: Path) -> Path:
    """Save a figure; a plot of a run goes beside a user's file of its name."""
    content = _as_png(figure)
    is_taken = path.name in overwrite_check.plot_names(*overwrite_check.PLOTS) and exists(path)
    if is_taken and not (overwrite_check.is_ours(path) or _is_unmarked_plot(path, content)):
        path = path.with_name(overwrite_check.plot_names(path.stem)[1])
        overwrite_check.refuse_foreign(path.parent, [path.name])
    replace_file(path, lambda file: file.write(content))
    return path


def _as_png(figure: Any) -> bytes:
    add_fonts(figure)
    content = io.BytesIO()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", MISSING_GLYPH)
        figure.savefig(content, dpi=120, format="png", metadata=dict([overwrite_check.PLOT_MARK]))
    return content.getvalue()


def _is_unmarked_plot(path: Path, new: bytes) -> bool:
    """Know the plots of releases up to 0.16.0 by their program, size and resolution."""
    old = overwrite_check.head(path) if is_file(path) else b""
    resolution = new[new.index(b"pHYs") :][:12]
    return old[:24] == new[:24] and resolution in old and b"Software\0Matplotlib" in old


def plot_fit(folder: Path, fit: Mapping[str, Any]) -> Path | None:
    """Draw ``fit.png`` from the entry ``fit`` of a summary; None without matplotlib.

    It has a panel for each curve, and one for all single values.
    """
    quantities = fit["quantities"]
    curves = [name for name, one in quantities.items() if len(one["x"] or ()) > 1]
    single = {name: one for name, one in quantities.items() if name not in curves}
    count = min(len(curves), _MAX_CURVES) + bool(single)
    rows, columns = -(-count // _SIDE_BY_SIDE), min(count, _SIDE_BY_SIDE)
    if (figure := new_figure(max(7, 5 * columns), 5.5 * rows)) is None:
        return None
    grid = figure.add_gridspec(2 * rows, columns, height_ratios=[2, 1] * rows)
    for i in range(count):
        row, column = divmod(i, columns)
        above = figure.add_subplot(grid[2 * row, column])
        below = figure.add_subplot(grid[2 * row + 1, column], sharex=above)
        above.tick_params(labelbottom=False)
        below.axhline(0, color="C1", linewidth=1)
        if single and i == count - 1:
            _values(above, below, single)
        else:
            _curve(above, below, curves[i], quantities[curves[i]])
        above.legend()
    return save_figure(figure, folder / "fit.png")


def _curve(above: Any, below: Any, name: str, curve: Mapping[str, Any]) -> None:
    x, measured, simulated = (np.array(curve[key]) for key in ("x", "measured", "simulated"))
    points = {"yerr": curve["uncertainty"], "fmt": "o", "markersize": 4 if len(x) < 100 else 1.5}
    # Where the abscissae turn back once or twice, they are a loop and stay in their order.
    turns = np.count_nonzero(np.diff(np.sign(np.diff(x)[np.diff(x) != 0])))
    order = np.arange(len(x)) if turns <= 2 and len(x) > 8 else np.argsort(x, kind="stable")
    above.errorbar(x, measured, label="measured", **points)
    above.plot(x[order], simulated[order], label="best fit", color="C1", zorder=3)
    above.set(ylabel=axis_label(name), xscale=_spacing(x), yscale=_spacing(measured))
    below.errorbar(x, simulated - measured, **points)
    below.set(xlabel=literal(curve["abscissa"]), ylabel="fit - measured")


def _spacing(values: Any) -> str:
    """Return a logarithmic scale if most values would be crowded at one end of a linear one."""
    return axis_scale(values) if np.median(values) < 0.1 * values.max() else "linear"


def _values(above: Any, below: Any, quantities: Mapping[str, Mapping[str, Any]]) -> None:
    """Draw values of any units side by side, with their differences in per cent."""
    names = [
        f"{name} {i + 1}" if one["labels"] is None else one["labels"][i]
        for name, one in quantities.items()
        for i in range(len(one["measured"]))
    ]
    names = [name.removesuffix(" 1") if name[:-1] + "2" not in names else name for name in names]
    measured, simulated, errors = (
        np.concatenate([one[key] or [0] * len(one["measured"]) for one in quantities.values()])
        for key in ("measured", "simulated", "uncertainty")
    )
    places = np.arange(len(names))
    above.errorbar(places, measured, errors, fmt="o", label="measured")
    above.plot(places, simulated, "x", color="C1", markersize=9, label="best fit", zorder=3)
    above.set(ylabel="value", yscale=axis_scale(measured), xlim=(-0.5, len(names) - 0.5))
    percent = np.abs(measured) / 100 if measured.all() else 1.0
    below.errorbar(places, (simulated - measured) / percent, errors / percent, fmt="o")
    below.set_ylabel("fit - measured" + ", %" * bool(measured.all()))
    if len(names) <= 30:
        below.set_xticks(places, [*map(axis_label, names)], rotation=90 if len(names) > 4 else 0)
