"""The classical metaheuristics beside their usual libraries."""

from statistics import median

from harness.layout import table, wrapped
from harness.results import Result, read


def beats(run: Result, other: Result) -> bool:
    """Return whether a solver's worst seed is better than another's best."""
    return max(run["best"]) < min(other["best"])


def texts() -> dict[str, str]:
    """Return the text under each marker."""
    result = read("classics")
    optima, runs = result["optima"], result["rows"]
    budgets = {run["problem"]: run["budget"] for run in runs}
    cells: dict[str, dict[str, str]] = {}
    behind, ahead = [], 0
    for run in runs:
        name, family, value = run["problem"], run["family"], median(run["best"])
        rivals = [one for one in runs if (one["problem"], one["family"]) == (name, family)]
        is_best = all(beats(run, one) for one in rivals if one is not run)
        text = f"{value / optima[name] - 1:.1%}" if name in optima else f"{value:.3g}"
        solver = run["solver"].replace("paropt", f"our `{family}`")
        cells.setdefault(solver, {})[name] = f"**{text}**" if is_best else text
        if run["solver"] == "paropt":
            behind.append(any(beats(one, run) for one in rivals))
            ahead += is_best
    rows = [[solver, *(own.get(name, "") for name in budgets)] for solver, own in cells.items()]
    return {
        "search classics": wrapped(
            f"Below are medians of {len(result['seeds'])} seeds: the best value of "
            f"{result['variables']} variables after {budgets['sphere']:,} evaluations, or a tour's "
            f"excess length after {budgets['berlin52']:,}. A bold entry's worst seed beats every "
            f"other run of its family. By that rule, we win {ahead} of {len(behind)} comparisons "
            f"and lose {sum(behind)}."
        ),
        "search classics table": table(["algorithm", *budgets], rows),
    }
