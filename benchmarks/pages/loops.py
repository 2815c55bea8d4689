"""The steps of the three methods on small problems."""

import math

from harness.layout import span, table
from harness.results import Result, read

METHODS = "quantized", "topk", "gossip"
COLUMNS = {name: f'`"{name}"`' for name in METHODS} | {"overlap": "with `overlap`"}
NEVER_LEARNS = "never learns"


def written(steps: float) -> str:
    """Return a ratio of steps; it is infinite if the loss ends above the first one."""
    return f"{steps:.2f}" if math.isfinite(steps) else "diverges"


def cell(found: Result) -> str:
    """Return the steps over all seeds, and those of the worst."""
    if found.get("never_learns") and math.isfinite(found["steps"]):
        return NEVER_LEARNS
    worst = f" ({written(max(found['by_seed']))})" if math.isfinite(found["steps"]) else ""
    return written(found["steps"]) + worst


def control_cell(found: Result) -> str:
    """Return the steps over all seeds, and their range: a control can be off either way."""
    return f"{found['steps']:.2f} ({span(found['by_seed'], '.2f')})"


def counted(found: Result) -> Result:
    """Return the scores that count: those with a decaying rate, if the control called for it."""
    return found.get("decaying", found)


def steps_of(method: str) -> list[float]:
    """Return a method's steps in each loop."""
    return [counted(run[method])["steps"] for run in read("loops")["runs"]]


def fallbacks_of(events: list[Result]) -> str:
    """Return the steps in which some runs of gossip have fallen back, or ended their overlap."""
    texts = [
        f"{one['fallback']}" + f" to {one['again']}" * bool(one["again"])
        if one["fallback"]
        else f"({one['ended']})"
        for one in events
        if one["fallback"] or one["ended"]
    ]
    return ", ".join(texts)


def steps_row(run: Result) -> tuple[str, ...]:
    """Return the steps and the bytes of a case."""
    schedule = ", decaying" if "decaying" in run["control"] else ""
    case = run["loop"], f"{run['optimizer']} at {run['rate']:g}{schedule}", str(run["nodes"])
    steps = (cell(counted(run[name])) for name in COLUMNS)
    sent = run["topk"]["bytes"] / run["quantized"]["bytes"]
    return *case, control_cell(counted(run["control"])), *steps, f"{sent:.2f}"


def place_of(run: Result) -> tuple[bool, str, float, int]:
    """Return the key by which the rows are sorted."""
    return run["optimizer"] != "SGD", run["loop"], run["rate"], run["nodes"]


def texts() -> dict[str, str]:
    """Return the table."""
    runs = sorted(read("loops")["runs"], key=place_of)
    columns = "nodes", "control", *COLUMNS.values()
    heads = "problem", "optimizer", *columns, "bytes of Top-k"
    return {"loops table": table(heads, map(steps_row, runs))}
