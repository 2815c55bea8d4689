"""The losses of Adam on unequal data, with gradient tracking and without."""

from statistics import median

from harness.layout import span, table
from harness.results import Result, read

LABELS = {
    "dense": "dense",
    "quantized": '`"quantized"`',
    "gossip": '`"gossip"`',
    "tracking": '`"gossip"` with tracking',
    "tracking, overlap": '`"gossip"` with tracking and `overlap`',
}


def row(run: Result, dense: Result) -> tuple[str, ...]:
    """Return the rate, the bytes, the losses and the warnings of a case."""
    losses = f"{median(run['losses']):.3g} ({span(run['losses'], '.3g')})"
    warned = sum(map(bool, run["warnings"]))
    return (
        run["problem"],
        str(run["nodes"]),
        LABELS[run["method"]],
        f"{run['rate']:.2g}",
        f"{run['bytes'] / dense['bytes']:.2f}",
        losses,
        f"{warned} of {len(run['losses'])}" if warned else "",
    )


def texts() -> dict[str, str]:
    """Return the table."""
    runs = sorted(read("gossip_tracking")["runs"], key=lambda run: (run["problem"], run["nodes"]))
    dense = {(run["problem"], run["nodes"]): run for run in runs if run["method"] == "dense"}
    rows = (row(run, dense[run["problem"], run["nodes"]]) for run in runs)
    heads = "problem", "nodes", "method", "learning rate", "bytes", "final loss", "seeds that warn"
    return {"gossip tracking table": table(heads, rows)}
