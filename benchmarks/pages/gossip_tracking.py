"""The steps, the bytes and the fallbacks of gossip on 8 nodes."""

import math
from functools import partial
from statistics import mean

from harness.layout import table
from harness.results import Result, read
from slow_links.bench_gossip_tracking import LENGTHS, METHODS, SHARDS, steps_over_dense


def steps_with(runs: list[Result], key: str) -> str:
    """Return the steps in which the seeds have given something up."""
    return ", ".join(str(run[key]) for run in runs if run.get(key))


def runs_of(runs: list[Result], shards: str, method: str) -> list[Result]:
    """Return those of a case's seeds."""
    case = {"part": "steps", "shards": shards, "method": method}
    return [run for run in runs if case.items() <= run.items()]


def bytes_by_shards() -> list[Result]:
    """Return the mean bytes of each method, for each kind of shards."""
    runs = read("gossip_tracking")["runs"]
    return [
        {
            name: {"bytes": mean(run["bytes"] for run in runs_of(runs, shards, name))}
            for name in METHODS
        }
        for shards in SHARDS
    ]


def row(runs: list[Result], shards: str, method: str) -> tuple[str, ...]:
    """Return the figures of a case."""
    of = partial(runs_of, runs, shards)
    steps, own = steps_over_dense(runs, shards, method), of(method)
    sent = mean(run["bytes"] for run in own) / mean(run["bytes"] for run in of("quantized"))
    cell = f"over {1 / LENGTHS[0]:g}" if steps > 0.999 / LENGTHS[0] else f"{steps:.2f}"
    cell = f"below {1 / LENGTHS[-1]:.2f}" if steps < 1.001 / LENGTHS[-1] else cell
    (dense,) = (run for run in runs if (run["part"], run["shards"]) == ("dense", shards))
    loss = math.exp(mean(run["log_loss"] for run in own) - dense["log_losses"][LENGTHS.index(1)])
    events = steps_with(own, "fallback"), steps_with(own, "ended")
    return shards, method, f"{loss:.2f}", cell, f"{sent:.1f}", *events


def texts() -> dict[str, str]:
    """Return the table."""
    runs = read("gossip_tracking")["runs"]
    heads = (
        "shards",
        "method",
        "loss",
        "steps",
        "bytes",
        "steps of fallbacks",
        "ends of the overlap",
    )
    rows = (row(runs, shards, method) for shards in SHARDS for method in METHODS)
    return {"gossip tracking table": table(heads, rows)}
