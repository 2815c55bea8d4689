"""The defaults for bits, integers and choices beside `ga` and pymoo."""

from statistics import geometric_mean, mean, median

from harness.layout import table
from harness.results import Result, read


def _ratio(run: Result, solver: str, baseline: str) -> float:
    """Return a solver's median rounds over those of a baseline with its best population."""
    rounds = {name: median(each) for name, each in run["rounds"].items()}
    return rounds[solver] / min(rounds[name] for name in rounds if name.startswith(baseline))


def _runs(ranks: int, *, of_integers: bool) -> list[Result]:
    runs = [run for run in read("genetic")["runs"] if run["parallel"] == ranks]
    return [run for run in runs if ("fresh-ga" in run["rounds"]) == of_integers]


def _on_integers() -> str:
    lines = []
    for runs in zip(_runs(16, of_integers=True), _runs(128, of_integers=True), strict=True):
        cells = (
            "; ".join(f"{_ratio(run, solver, 'pymoo'):.2f}" for run in runs)
            for solver in ("auto", "fresh-ga")
        )
        lines.append((f"{runs[0]['problem'].replace('_', ' ')}: rounds over pymoo's", *cells))
    return table(("integers on 16; 128 ranks", "`box-cmaes`, their default", "`fresh-ga`"), lines)


def _column(solver: str, ranks: int) -> list[str]:
    runs = _runs(ranks, of_integers=False)
    bits = [_ratio(run, solver, "pymoo") for run in runs if "pymoo 16" in run["rounds"]]
    mixed = [_ratio(run, solver, "ga") for run in runs if "pymoo 16" not in run["rounds"]]
    busy = mean(mean(run["busy"][solver]) for run in runs if "pymoo 16" in run["rounds"])
    return [f"{geometric_mean(bits):.2f}", f"{busy:.0%}", f"{geometric_mean(mixed):.2f}"]


def texts() -> dict[str, str]:
    """Return the table of bits and choices, and that of integers."""
    titles = (
        "bits: rounds over pymoo's",
        "their ranks with a new point",
        "reals and choices: rounds over `ga`'s",
    )
    columns = (
        map("; ".join, zip(_column(solver, 16), _column(solver, 128), strict=True))
        for solver in ("auto", "ga")
    )
    lines = [*zip(titles, *columns, strict=True)]
    return {
        "search genetic": table(("16; 128 ranks", "default with `parallel`", "`ga`"), lines),
        "search integers": _on_integers(),
    }
