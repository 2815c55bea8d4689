"""The results of a finished search: tables on the terminal, and plots."""

from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.cli import console, search_output
from paropt_hpc.errors import install_hint
from paropt_hpc.metaheuristics import Columns, importance
from paropt_hpc.metaheuristics.config import SearchConfig
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.plotting.fit_plot import plot_fit
from paropt_hpc.plotting.plots import plot_convergence, plot_evaluations

_MAX_RANKED = 50  # variables; the importance of more takes seconds, and fits into no plot


def show_results(summary: Mapping[str, Any], config: SearchConfig, folder: Path) -> None:
    """Print the summary, for samplers also the best points, and plot the search from its files."""
    columns, records = read_evaluations(folder)
    about = config.objective
    # With noise or earlier results, the best rows of the table are not the answer.
    by_rows = config.algorithm.is_sampler and not (about.noisy or summary.get("earlier"))
    listed = by_rows and about.outputs == 1 and has_result(summary) and "fit" not in summary
    plotted = config.run.plots and find_spec("matplotlib") is not None
    search_output.search(summary, point=not listed and "fit" not in summary)
    if "fit" in summary:
        _show_fit(summary, columns)
    shares = {}
    if (listed or plotted) and "fit" not in summary and columns.space.dimension <= _MAX_RANKED:
        shares = importance(columns, records)
    if listed:
        search_output.evaluations(columns, records, shares)
    if plotted:
        plot_evaluations(folder, columns, records, shares)
        if "fit" in summary:
            plot_fit(folder, summary["fit"])
        if not config.algorithm.is_sampler:
            plot_convergence(folder)
    elif config.run.plots:
        console.line(f"no plot without matplotlib: {install_hint('matplotlib')}")


def has_result(summary: Mapping[str, Any]) -> bool:
    """Return whether a search has found a feasible point, or a front of them."""
    return bool(
        summary["front"] or (summary["best_f"] is not None and not summary["best_violation"])
    )


def _show_fit(summary: Mapping[str, Any], columns: Columns) -> None:
    """Print the parameters with their standard errors, and how well each quantity is matched."""
    fit, (point,) = summary["fit"], columns.points(np.array([summary["best_row"]]))
    values = dict(zip(columns.names, point, strict=True)) | columns.space.fixed
    errors = {
        name: "none" if e is None else f"{e:.3g}" for name, e in fit["standard_errors"].items()
    }
    rows = [
        [name, f"{value:.7g}" if isinstance(value, float) else str(value), errors.get(name, "")]
        for name, value in values.items()
    ]
    console.table(["", "best fit", "standard error"], rows)
    rows = [
        [name, f"{len(q['measured']):,}", f"{q['rms']:.4g}"]
        for name, q in fit["quantities"].items()
    ]
    console.table(["measured", "values", "RMS difference"], rows)
    for text in fit["warnings"]:
        if text != summary.get("fault"):  # which ends the command
            console.warning(text)
