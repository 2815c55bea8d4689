"""The plot of a calibration: the best fit over the measurements, and the residuals."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.plotting.plot_text import literal
from paropt_hpc.plotting.plots import axis_label, axis_scale, new_figure, save_figure

_MAX_CURVES, _SIDE_BY_SIDE = 11, 3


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
