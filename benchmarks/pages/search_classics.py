"""The classical metaheuristics beside their usual libraries."""

from statistics import median

from harness.layout import table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the text under each marker."""
    result = read("classics")
    optima, runs = result["optima"], result["rows"]
    budgets = {run["problem"]: run["budget"] for run in runs}
    cells: dict[str, dict[str, str]] = {}
    behind = []
    for run in runs:
        name, family, value = run["problem"], run["family"], median(run["best"])
        rivals = (one for one in runs if (one["problem"], one["family"]) == (name, family))
        is_best = value == min(median(one["best"]) for one in rivals)
        text = f"{value / optima[name] - 1:.1%}" if name in optima else f"{value:.3g}"
        solver = run["solver"].replace("paropt", f"our `{family}`")
        cells.setdefault(solver, {})[name] = f"**{text}**" if is_best else text
        if run["solver"] == "paropt":
            behind.append(not is_best)
    rows = [[solver, *(own.get(name, "") for name in budgets)] for solver, own in cells.items()]
    return {
        "search classics": wrapped(
            "The next table compares annealing, the genetic algorithm and particle swarm with "
            f"other libraries (`bench_classics.py`, medians of {len(result['seeds'])} seeds). "
            f"For functions of {result['variables']} variables, whose minimum is 0, it shows the "
            f"best value after {budgets['sphere']:,} evaluations. For tours it shows the excess "
            f"over the optimal length after {budgets['berlin52']:,}. The best of each family is "
            f"bold: a library is ahead in {sum(behind)} of {len(behind)} comparisons."
        ),
        "search classics table": table(["algorithm", *budgets], rows),
    }
