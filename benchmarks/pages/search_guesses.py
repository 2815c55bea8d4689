"""The default search on real problems: from a good start, and beside its peers."""

from statistics import median

from harness.layout import table
from harness.results import stored_runs

_PROBLEMS = ("FM sound", "Cassini 2", "Rosetta")
_PEERS = ("pycma", "BiteOpt", "pygmo")


def _number(value: float) -> str:
    return f"{round(value, -3):,.0f}" if abs(value) >= 1e3 else f"{value:.3g}"


def _cell(**case: object) -> str:
    """Return the median and the worst value of a case; nothing if it was not measured."""
    values = [value for run in stored_runs("guesses", **case) for value in run["values"]]
    return f"{_number(median(values))} ({_number(max(values))})" if values else ""


def texts() -> dict[str, str]:
    """Return the tables of good guesses and of the peers."""
    solvers = "auto", "Nelder-Mead"
    good = [
        (name, *(_cell(problem=name, start="1% off", solver=one) for one in solvers))
        for name in _PROBLEMS
    ]
    peers = []
    for run in stored_runs("guesses", start="none", solver="auto"):
        case = {key: run[key] for key in ("problem", "start", "ranks")}
        cells = (_cell(**case, solver=one) for one in ("auto", *_PEERS))
        peers.append((run["problem"], str(run["ranks"]), f"{run['rounds']:,}", *cells))
    return {
        "search good guesses": table(("problem", "ours", "Nelder-Mead"), good),
        "search real problems": table(("problem", "ranks", "rounds", "ours", *_PEERS), peers),
    }
