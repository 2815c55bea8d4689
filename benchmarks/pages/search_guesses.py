"""The default search on real problems: from good and poor starts, and beside its peers."""

from statistics import median

from harness.layout import table
from harness.results import Result, read

_PROBLEMS = ("FM sound", "Cassini 2", "Rosetta")
_STARTS = {
    "10% off": "10% off",
    "center": "center of the box",
    "local minimum": "a local minimum",
    "noisy": "1% off, with noise",
    "infeasible": "1% off, infeasible",
}
_FROM_A_START = "`keep_start`", "`ipop-cmaes`"
_PEERS = ("pycma", "BiteOpt", "pygmo")


def _runs(**case: object) -> list[Result]:
    return [run for run in read("guesses")["runs"] if case.items() <= run.items()]


def _number(value: float) -> str:
    return f"{round(value, -3):,.0f}" if abs(value) >= 1e3 else f"{value:.3g}"


def _cell(**case: object) -> str:
    """Return the median and the worst value of a case; nothing if it was not measured."""
    values = [value for run in _runs(**case) for value in run["values"]]
    return f"{_number(median(values))} ({_number(max(values))})" if values else ""


def texts() -> dict[str, str]:
    """Return the tables of good guesses, of other starts, and of the peers."""
    solvers = "auto", "ipop-cmaes", "Nelder-Mead"
    good = [
        (name, *(_cell(problem=name, start="1% off", solver=one) for one in solvers))
        for name in _PROBLEMS
    ]
    others = [
        (title, name, *(_cell(problem=name, start=start, solver=one) for one in solvers[:2]))
        for start, title in _STARTS.items()
        for name in _PROBLEMS
    ]
    peers = []
    for run in _runs(start="none", solver="auto"):
        case = {key: run[key] for key in ("problem", "start", "ranks")}
        cells = (_cell(**case, solver=one) for one in ("auto", *_PEERS))
        peers.append((run["problem"], str(run["ranks"]), f"{run['rounds']:,}", *cells))
    return {
        "search good guesses": table(("problem", *_FROM_A_START, "Nelder-Mead"), good),
        "search other starts": table(("start", "problem", *_FROM_A_START), others),
        "search real problems": table(("problem", "ranks", "rounds", "ours", *_PEERS), peers),
    }
