"""The calls and bytes of both compressions in loops without noise."""

import math

from harness.layout import table
from harness.results import Result, read

METHODS = "quantized", "topk"


def calls_of(found: Result) -> str:
    """Return the calls over all seeds, and those of the worst."""
    seeds = found["by_seed"]
    if missed := sum(not math.isfinite(one) for one in seeds):
        return f"missed by {missed} of {len(seeds)} seeds"
    return f"{found['steps']:.2f} ({max(seeds):.2f})"


def row_of(runs: list[Result]) -> tuple[str, ...]:
    """Return that of a loop, from its runs on each number of nodes."""
    cells = []
    for run in sorted(runs, key=lambda run: run["nodes"]):
        # Without noise both take the same steps, so one figure usually stands for both.
        cells.append("; ".join(dict.fromkeys(calls_of(run[name]) for name in METHODS)))
    sent = max(run[name]["bytes"] for run in runs for name in METHODS)
    return runs[0]["loop"], runs[0]["dtype"], *cells, f"{sent:.3f}"


def texts() -> dict[str, str]:
    """Return the table."""
    runs = read("steady_loops")["runs"]
    loops = dict.fromkeys(run["loop"] for run in runs)
    rows = [row_of([run for run in runs if run["loop"] == loop]) for loop in loops]
    nodes = (f"{count} nodes" for count in sorted({run["nodes"] for run in runs}))
    return {"steady loops table": table(("problem", "dtype", *nodes, "bytes"), rows)}
