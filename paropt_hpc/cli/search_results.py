"""The results of a finished search: tables on the terminal, and plots."""

from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from paropt_hpc.cli import console
from paropt_hpc.errors import install_hint
from paropt_hpc.experiments import plot_convergence, plot_evaluations
from paropt_hpc.metaheuristics import Columns, Record, Status, importance
from paropt_hpc.metaheuristics.config import SearchConfig
from paropt_hpc.metaheuristics.folder import read_evaluations

__all__ = ["show_results"]

_MAX_RANKED = 50  # variables; the importance of more takes seconds, and fits into no plot
_MIN_EQUAL = 3  # values whose equality is suspicious


def show_results(summary: Mapping[str, Any], config: SearchConfig, folder: Path) -> None:
    """Print the summary, for samplers also the best points, and plot the search from its files."""
    columns, records = read_evaluations(folder)
    about = config.objective
    # With noise or earlier results, the best rows of the table are not the answer.
    by_rows = config.algorithm.is_sampler and not (about.noisy or summary.get("earlier"))
    listed = by_rows and about.outputs == 1
    plotted = config.run.plots and find_spec("matplotlib") is not None
    console.search(summary, point=not listed)
    shares = {}
    if _all_equal(columns, records):
        remedy = "paropt optimize --check shows what the objective gets and returns"
        console.warning(f"all evaluations have the same value; {remedy}")
    elif (listed or plotted) and columns.space.dimension <= _MAX_RANKED:
        shares = importance(columns, records)
    if listed:
        console.evaluations(columns, records, shares)
    if plotted:
        plot_evaluations(folder, columns, records, shares)
        if not config.algorithm.is_sampler:
            plot_convergence(folder)
    elif config.run.plots:
        console.line(f"no plot without matplotlib: {install_hint('matplotlib')}")


def _all_equal(columns: Columns, records: list[Record]) -> bool:
    values = [tuple(one.values[: columns.outputs]) for one in records if one.status == Status.OK]
    return len(values) >= _MIN_EQUAL and len({*values}) == 1
