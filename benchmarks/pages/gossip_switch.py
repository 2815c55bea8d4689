"""What the measurement of gossip finds, and what its switch gains or costs."""

import math
from statistics import median

from harness.layout import table, wrapped
from harness.results import Result, read
from pages.gossip_rules import beats


def loss_of(run: Result, rule: str) -> str:
    """Return the median of the seeds."""
    loss = median(math.inf if one is None else one for one in run[rule])
    return f"{loss:.3g}" if math.isfinite(loss) else "diverges"


def row(run: Result) -> tuple[str, ...]:
    """Return a case in which the switch has made a difference."""
    graph = f"{run['graph']} of {len(run['sizes'])}"
    verdict = "better" if beats(run, "switching", "default") else "worse"
    losses = loss_of(run, "default"), loss_of(run, "switching")
    return run["problem"], f"{run['rate']:g}", graph, *losses, verdict


def texts() -> dict[str, str]:
    """Return the counts, and the table of the cases that are no ties."""
    runs = read("gossip_switch")["runs"]
    switched = [run for run in runs if any(run["switched"])]
    better = [run for run in switched if beats(run, "switching", "default")]
    worse = [run for run in switched if beats(run, "default", "switching")]
    warned = [run for run in runs if any(run["warned"])]
    problems = "; ".join(dict.fromkeys(run["problem"] for run in warned))
    heads = "problem", "rate", "graph", "loss without the switch", "with it", "verdict"
    return {
        "gossip switch": wrapped(
            f"Of {len(runs)} cases, {len(switched)} switch for some seed. Of these, {len(better)} "
            f"end better, {len(worse)} worse, and the others are tied. The warning of unequal data "
            f"appears in {len(warned)} cases: {problems}."
        ),
        "gossip switch table": table(heads, map(row, better + worse)),
    }
