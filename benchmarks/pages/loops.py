"""The steps of the three methods in loops of other fields."""

import math

from harness.layout import table
from harness.results import Result, read

from paropt_hpc.exchange.quantized_topk.sender import MAX_GATHERING_NODES
from paropt_hpc.kernels.few_bits import ROW, nbytes

METHODS = "quantized", "topk", "gossip"


def written(steps: float) -> str:
    """Return a ratio of steps; it is infinite if the loss ends above the dense run's first one."""
    return f"{steps:.2f}" if math.isfinite(steps) else "diverges"


def cell(found: Result) -> str:
    """Return the steps over all seeds, and those of the worst."""
    worst = f" ({written(max(found['by_seed']))})" if math.isfinite(found["steps"]) else ""
    return written(found["steps"]) + worst


def steps_of(method: str) -> list[float]:
    """Return a method's steps in each loop."""
    return [run[method]["steps"] for run in read("loops")["runs"]]


def settled_bytes(run: Result) -> str:
    """Return Top-k's bytes in the later steps over those of quantization, if they are known."""
    # The stored figure is the size of one message, without the headers that Top-k would have. On
    # many nodes that is too small a part of the traffic of these short arrays to be compared.
    if "bits" not in run["topk"] or run["nodes"] > MAX_GATHERING_NODES:
        return ""
    # Top-k sends a whole message to each other node, and quantization two shards.
    return f"{run['nodes'] / 2 * run['topk']['bits'] / (8 * nbytes(ROW, 4) / ROW):.2f}"


def texts() -> dict[str, str]:
    """Return the table."""
    rows = []
    for run in sorted(read("loops")["runs"], key=lambda x: (x["optimizer"] != "SGD", x["loop"])):
        case = run["loop"], f"{run['optimizer']} at {run['rate']:g}", str(run["nodes"])
        steps = (cell(run[name]) for name in METHODS)
        sent = run["topk"]["bytes"] / run["quantized"]["bytes"]
        rows.append((*case, *steps, f"{sent:.2f}", settled_bytes(run)))
    methods = (f'`"{name}"`' for name in METHODS)
    heads = "problem", "optimizer", "nodes", *methods, "bytes of Top-k", "from step 200"
    return {"loops table": table(heads, rows)}
