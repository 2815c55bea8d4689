"""The steps of gossip on unequal data and unequal nodes."""

from statistics import mean

from harness.layout import span, table, wrapped
from harness.results import Result
from pages.gossip import runs_of
from pages.server import grouped
from slow_links.curves import steps_over_ddp

DENSE = "all-reduce"


def label(method: str) -> str:
    """Return the options of a method, as code."""
    return method if method == "default" else ", ".join(f"`{one}`" for one in method.split(", "))


def convex() -> str:
    """Return the steps of the logistic regression, and where the default stalls."""

    def average(method: str, key: str) -> float:
        return mean(run[key] for run in runs_of("unequal_data", part="convex", method=method))

    dense, exact, late = (average(one, "reached") for one in (DENSE, "exact", "exact, overlap"))
    return wrapped(
        "In a logistic regression on a ring of 6, the default stalls "
        f"{average('default', 'error'):.0%} away from the optimum. `exact` comes within 0.1% in "
        f"{span([exact, late], '.0f')} steps, with or without `overlap`. All-reduce needs "
        f"{dense:.0f}."
    )


def steps_of(runs: list[Result], lr: float) -> float:
    """Return the steps over those of all-reduce at this rate."""
    lengths = grouped(runs_of("unequal_data", part="cnn", method=DENSE, lr=lr), "steps")
    dense = {steps: mean(run["loss"] for run in own) for (steps,), own in lengths}
    return steps_over_ddp(dense, mean(run["loss"] for run in runs))


def cell(runs: list[Result], lr: float) -> str:
    """Return the steps and the loss."""
    if not runs:
        return ""
    if any(run["loss"] is None for run in runs):
        return "diverges"
    loss = mean(run["loss"] for run in runs)
    steps = steps_of(runs, lr)  # far beyond the shorter run, this would be a guess
    return f"{'over 2' if steps > 2 else format(steps, '.2f')} ({loss:.3f})"


def texts() -> dict[str, str]:
    """Return the sentence on the convex problem, and the table of the CNN."""
    runs = runs_of("unequal_data", part="cnn")
    rates = sorted({run["lr"] for run in runs})
    cases = dict.fromkeys((run["method"], *run["sizes"]) for run in runs)
    rows = []
    for method, *sizes in sorted(cases, key=lambda case: case[1:]):
        longest = {"method": method, "sizes": sizes, "steps": max(run["steps"] for run in runs)}
        cells = (cell(runs_of("unequal_data", **longest, lr=lr), lr) for lr in rates)
        layout = "" if method == DENSE else ", ".join(map(str, sizes))
        rows.append((layout, DENSE if method == DENSE else label(method), *cells))
    heads = "ranks of the nodes", "options", *(f"steps (loss) at a rate of {lr:g}" for lr in rates)
    return {"unequal data": convex(), "unequal data table": table(heads, rows)}
