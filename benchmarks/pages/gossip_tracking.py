"""The steps, the bytes, the fallbacks and the speed of gossip on 8 nodes."""

import math
from functools import partial
from statistics import mean

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.loops import fallbacks_of
from slow_links.bench_gossip_tracking import (
    GRADIENT_S,
    LENGTHS,
    METHODS,
    SHARDS,
    speedup,
    steps_over_dense,
)


def runs_of(shards: str, method: str, part: str = "steps") -> list[Result]:
    """Return those of a case's seeds."""
    case = {"part": part, "shards": shards, "method": method}
    return [run for run in read("gossip_tracking")["runs"] if case.items() <= run.items()]


def row(runs: list[Result], shards: str, method: str) -> tuple[str, ...]:
    """Return the figures of a case."""
    of = partial(runs_of, shards)
    steps, own = steps_over_dense(runs, shards, method), of(method)
    sent = mean(run["bytes"] for run in own) / mean(run["bytes"] for run in of("quantized"))
    cell = f"over {1 / LENGTHS[0]:g}" if steps > 0.999 / LENGTHS[0] else f"{steps:.2f}"
    cell = f"below {1 / LENGTHS[-1]:.2f}" if steps < 1.001 / LENGTHS[-1] else cell
    (dense,) = (run for run in runs if (run["part"], run["shards"]) == ("dense", shards))
    loss = math.exp(mean(run["log_loss"] for run in own) - dense["log_losses"][LENGTHS.index(1)])
    gain = f"{speedup(runs, shards, method):.2f}" if of(method, "times") else ""
    events = fallbacks_of([run for run in own if "fallback" in run])
    return shards, method, f"{loss:.2f}", cell, f"{sent:.1f}", events, gain


def texts() -> dict[str, str]:
    """Return the table and its caption."""
    runs = read("gossip_tracking")["runs"]
    heads = "shards", "method", "loss", "steps", "bytes", "fallbacks", "speedup"
    rows = (row(runs, shards, method) for shards in SHARDS for method in METHODS)
    (timed,) = runs_of("shuffled", "gossip", "times")
    return {
        "gossip tracking": wrapped(
            "On a mesh of 8 nodes, an MLP with 17,000 parameters trains for 300 steps on MNIST "
            "with Adam, at the best learning rate of dense training. The training loss and the "
            "steps are relative to dense training, for three seeds. The bytes and the speedup to "
            'the same loss are relative to `"quantized"`. One whole run is timed, on '
            f"{hardware(timed)}, with an emulated link of 1 Gbit/s whose latency is the time of a "
            f"gradient, {1e3 * GRADIENT_S:.0f} ms."
        ),
        "gossip tracking table": table(heads, rows),
    }
