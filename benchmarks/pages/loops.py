"""The steps of the three methods in loops of other fields."""

import math

from harness.layout import table
from harness.results import read

METHODS = "quantized", "topk", "gossip"


def written(steps: float) -> str:
    """Return a ratio of steps; it is infinite if the loss ends above the dense run's first one."""
    return f"{steps:.2f}" if math.isfinite(steps) else "fails"


def steps_of(method: str) -> list[float]:
    """Return a method's steps in each loop."""
    return [run[method]["steps"] for run in read("loops")["runs"]]


def texts() -> dict[str, str]:
    """Return the table."""
    rows = []
    for run in sorted(read("loops")["runs"], key=lambda x: (x["optimizer"] != "SGD", x["loop"])):
        case = run["loop"], f"{run['optimizer']} at {run['rate']:g}", str(run["nodes"])
        steps = (f"{written(run[x]['steps'])} ({written(max(run[x]['by_seed']))})" for x in METHODS)
        rows.append((*case, *steps, f"{run['topk']['bits']:.1f}"))
    heads = "loop", "optimizer", "nodes", *(f'`"{name}"`' for name in METHODS), "bits of Top-k"
    return {"loops table": table(heads, rows)}
