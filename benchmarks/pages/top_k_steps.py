"""The steps of Top-k with SGD, by ranks and by nodes."""

from statistics import mean

from harness.layout import table
from harness.results import Result, read
from pages.server import grouped
from slow_links.curves import steps_over_ddp

METHODS = ("by ranks", "by nodes")


def losses(runs: list[Result], method: str) -> dict[int, float]:
    """Return the mean loss over the seeds, by the length of the run."""
    groups = grouped([run for run in runs if run["method"] == method], "steps")
    return {steps: mean(run["loss"] for run in own) for (steps,), own in groups}


def texts() -> dict[str, str]:
    """Return the steps over those of dense SGD at the same rate, and the held-out losses."""
    rows = []
    for (lr,), runs in grouped(read("top_k_steps")["rows"], "lr"):
        dense = losses(runs, "dense")
        finals = (losses(runs, method)[max(dense)] for method in METHODS)
        cells = (f"{steps_over_ddp(dense, loss):.2f} ({loss:.3f})" for loss in finals)
        rows.append((f"{lr:g}", f"{dense[max(dense)]:.3f}", *cells))
    heads = "learning rate", "dense loss", *(f"steps (loss) {method}" for method in METHODS)
    return {"top-k steps table": table(heads, rows)}
