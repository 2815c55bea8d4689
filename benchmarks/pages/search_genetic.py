"""The defaults for bits and choices beside `ga` and pymoo."""

from statistics import geometric_mean, mean, median

from harness.layout import table
from harness.results import Result, read


def _ratio(run: Result, solver: str, baseline: str) -> float:
    """Return a solver's median rounds over those of a baseline with its best population."""
    rounds = {name: median(each) for name, each in run["rounds"].items()}
    return rounds[solver] / min(rounds[name] for name in rounds if name.startswith(baseline))


def _column(solver: str, ranks: int) -> list[str]:
    runs = [run for run in read("genetic")["runs"] if run["parallel"] == ranks]
    bits = [_ratio(run, solver, "pymoo") for run in runs if "pymoo 16" in run["rounds"]]
    mixed = [_ratio(run, solver, "ga") for run in runs if "pymoo 16" not in run["rounds"]]
    busy = mean(mean(run["busy"][solver]) for run in runs if "pymoo 16" in run["rounds"])
    return [f"{geometric_mean(bits):.2f}", f"{busy:.0%}", f"{geometric_mean(mixed):.2f}"]


def texts() -> dict[str, str]:
    """Return the table."""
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
    return {"search genetic": table(("16; 128 ranks", "default with `parallel`", "`ga`"), lines)}
