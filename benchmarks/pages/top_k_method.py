"""The steps and the bytes of ``method="topk"``."""

from statistics import mean

from harness.layout import table
from harness.results import Result, grouped, stored_runs
from slow_links.curves import steps_over_ddp

DENSE: Result = {}
METHOD = {"method": "topk"}
SGD = [("text", 4, None), ("text", 16, None), ("images", 4, None), ("autoencoder", 4, None)]
ADAM = [("text, Adam", 4, None), ("gpt", 4, "before"), ("gpt", 4, "after")]
SEEDS = {4: (100, 101, 102), 16: (103, 104, 105)}  # by nodes


def runs_of(task: str, options: Result, **case: object) -> list[Result]:
    """Return the runs with these values, by default at the task's own rate."""
    case = {"task": task, "options": options, "lr": None} | case
    return stored_runs("top_k_method", **case)


def loss_of(runs: list[Result], seeds: tuple[int, ...] = SEEDS[4]) -> float:
    """Return the mean final loss."""
    return mean(run["loss"] for run in runs if run["seed"] in seeds)


def steps_of(task: str, ranks: int, clip: str | None, seeds: tuple[int, ...] = ()) -> float:
    """Return the method's steps over those of dense training."""
    seeds = seeds or SEEDS[ranks]
    lengths = grouped(runs_of(task, DENSE, clip=clip), "steps")
    dense = {steps: loss_of(runs, seeds) for (steps,), runs in lengths}
    return steps_over_ddp(dense, loss_of(runs_of(task, METHOD, ranks=ranks, clip=clip), seeds))


def row_of(task: str, ranks: int, clip: str | None) -> tuple[str, ...]:
    """Return a row of the table of steps."""
    worst = max(steps_of(task, ranks, clip, (seed,)) for seed in SEEDS[ranks])
    runs = runs_of(task, METHOD, ranks=ranks, clip=clip)
    sent = mean(run["sent_bits"] for run in runs) / (32 * 2 * (ranks - 1) / ranks)
    name = f"small GPT, AdamW, clipped {clip} the mean" if clip else task
    return name, str(ranks), f"{sent:.3f}", f"{steps_of(task, ranks, clip):.2f} ({worst:.2f})"


def texts() -> dict[str, str]:
    """Return the table."""
    rows = [row_of(*case) for case in SGD + ADAM]
    return {"top-k method table": table(("task", "nodes", "bytes", "steps"), rows)}
