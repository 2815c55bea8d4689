"""The rounds of a search with `parallel`, beside the best settings of pycma and pagmo."""

from harness.layout import span, table
from harness.results import read

_BASELINES = ("pycma", "pagmo")


def _rounds(solver: str, ranks: int) -> list[float]:
    runs = sorted(read("search_rounds")["runs"], key=lambda run: run["instance"])
    return [run["rounds"] for run in runs if (run["solver"], run["parallel"]) == (solver, ranks)]


def speedups(ranks: int) -> list[float]:
    """Return for each instance the rounds of the better baseline over ours."""
    columns = (_rounds(solver, ranks) for solver in ("ours", *_BASELINES))
    return [min(others) / ours for ours, *others in zip(*columns, strict=True)]


def texts() -> dict[str, str]:
    """Return the table."""
    lines = []
    for ranks in 16, 128:
        columns = (_rounds(solver, ranks) for solver in ("ours", *_BASELINES))
        cells = (", ".join(f"{count:.0f}" for count in column) for column in columns)
        lines.append((ranks, *cells, span(speedups(ranks))))
    heads = ("ranks", "default with `parallel`", "pycma", "pygmo", "speedup over the better one")
    return {"search rounds": table(heads, lines)}
