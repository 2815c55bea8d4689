"""The time of a search to its targets against the number of ranks, on a simulated clock."""

from statistics import mean

from harness.layout import save, table
from harness.results import Result, read
from matplotlib.figure import Figure

_LINES = {
    "scipy": ("SciPy's DE with workers", "tab:gray", "s--"),
    "pycma": ("pycma, population as with parallel", "tab:purple", "s--"),
    "default": ("minimize, ipop-cmaes", "tab:green", "o-"),
    "parallel": ("minimize, parallel", "tab:blue", "o-"),
    "asynchronous": ("minimize, parallel and asynchronous", "tab:orange", "o-"),
}
_OURS = "default", "parallel", "asynchronous"
_DURATIONS = "constant", "log-normal", "slow optimum", "quick failures"
RANKS = 128


def _rows(result: Result, **case: object) -> list[Result]:
    return [row for row in result["rows"] if case.items() <= row.items()]


def speedup() -> float:
    """Return by how much the asynchronous search on `RANKS` beats our best search on one rank."""
    result = read("search_clock")
    case = {"instance": result["rows"][0]["instance"], "durations": "log-normal"}
    alone = (row for row in _rows(result, ranks=1, **case) if row["solver"] in _OURS)
    (many,) = _rows(result, ranks=RANKS, solver="asynchronous", **case)
    return min(row["time"] for row in alone) / many["time"]


def texts() -> dict[str, str]:
    """Return the mean times over the instances, each with its speedup over the first."""
    result = read("search_clock")
    lines = []
    for durations in _DURATIONS:
        case = {"durations": durations, "ranks": RANKS}
        usual, *others = (
            [row["time"] for row in _rows(result, solver=solver, **case)] for solver in _OURS
        )
        cells = (
            f"{mean(one):,.0f} ({mean(usual) / mean(one):.1f})"
            if len(one) == len(usual)
            else "not measured"
            for one in others
        )
        lines.append((durations, f"{mean(usual):,.0f}", *cells))
    heads = "durations", "`ipop-cmaes`", "`parallel`", "and `asynchronous`"
    return {"search clock": table(heads, lines)}


def draw() -> None:
    """Draw a line for each solver, on the instance that all have run."""
    result = read("search_clock")
    case = {"instance": result["rows"][0]["instance"], "durations": "log-normal"}
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    axis = figure.add_subplot(xlabel="ranks", ylabel="time, in mean evaluations")
    for solver, (label, color, style) in _LINES.items():
        rows = _rows(result, solver=solver, **case)
        ranks, times = zip(*sorted((row["ranks"], row["time"]) for row in rows), strict=True)
        axis.loglog(ranks, times, style, color=color, label=label, markersize=4)
    axis.set_xticks(ranks, [f"{count:,}" for count in ranks])
    axis.set_xticks([], minor=True)
    axis.yaxis.set_major_formatter("{x:,.0f}")
    axis.set_title(
        "Time to half of BBOB's targets, uneven durations (simulated)", fontsize="medium"
    )
    axis.grid(alpha=0.3)
    figure.legend(loc="outside right center", frameon=False, fontsize="small")
    save(figure, "search-ranks")
