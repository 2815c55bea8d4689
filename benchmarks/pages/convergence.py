"""The accuracy of strategies and densities."""

from harness.layout import table
from harness.results import read

RANKS, SLOW = 4, ", one slow rank"


def strategies() -> dict[str, str]:
    """Return the accuracy of each strategy."""
    result = read("convergence")
    found = {(row["way"], row["task"]): row for row in result["rows"] if row["ranks"] == RANKS}
    tasks, rows = [task for task in result["targets"] if "regression" not in task], []
    for way in dict.fromkeys(way for way, _ in found):
        if not way.endswith(("accumulated", SLOW)):  # as accurate as without
            own = [found[way, task] for task in tasks]
            cells = (f"{100 * r['accuracy']:.1f}±{50 * r['accuracy_spread']:.1f}" for r in own)
            rows.append((way, *cells, f"{own[0]['bytes_sent_per_rank'] / 1e6:.0f}"))
    return {"convergence": table(("strategy", *tasks, "MB sent, MLP"), rows)}


def texts() -> dict[str, str]:
    """Return both tables."""
    result = read("density")
    heads = ("training", "dense", *(f"{density:.0%}" for density in result["densities"][1:]))
    rows = [
        (
            "{model}, {optimizer}, {steps:,} steps".format(**row),
            *(f"{100 * a:.1f}" for a in row["accuracies"]),
        )
        for row in result["rows"]
    ]
    return strategies() | {"density": table(heads, rows)}
