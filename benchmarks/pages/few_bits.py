"""The steps of gradients in few bits."""

from collections import defaultdict
from collections.abc import Iterator
from statistics import mean
from typing import NamedTuple

from harness.layout import table
from harness.results import Result, read
from slow_links.curves import steps_over_ddp

TASKS = {
    "gpt-adamw": "GPT, AdamW",
    "gpt-muon": "GPT, Muon",
    "cnn-sgd": "CNN, SGD with momentum",
    "distilgpt2": "distilgpt2, AdamW, 60 steps",
    "wide-gpt": "wide GPT, AdamW",
    "wide-two-kinds": "wide GPT, split texts",
    "two-kinds": "GPT, split texts",
    "two-kinds-mixed": "GPT, mixed texts",
    "distilgpt2-long": "distilgpt2 with reduced vocabulary, AdamW, 400 steps (warm-up 50)",
}


def ddp_losses(runs: list[Result], others: list[Result]) -> dict[int, float]:
    """Return DDP's mean final loss by the length of its runs, on the seeds of other runs."""
    seeds, losses = {run["seed"] for run in others}, defaultdict(list)
    ddp = [run for run in runs if run["ranks"] == 1 and run["seed"] in seeds]
    if len(versions := {run["provenance"]["python"] for run in ddp + others}) > 1:
        raise ValueError(
            f"losses must come from one Python, whose source is the text, got {sorted(versions)}; "
            "train the method and its DDP runs with the same one, by --again"
        )
    for run in ddp:
        losses[run["steps"]].append(run["loss"])
    return {steps: mean(each) for steps, each in losses.items() if len(each) == len(seeds)}


class Row(NamedTuple):
    """The runs of a task with some bits and ranks."""

    task: str
    bits: float
    ranks: int
    steps: float
    by_seed: list[float]


def steps_rows(runs: list[Result]) -> Iterator[Row]:
    """Yield the rows of all tasks; a control with mixed data has the DDP runs of its task."""
    for task in TASKS:
        of_task = [run for run in runs if run["task"] == task]
        dense = [run for run in runs if run["task"] == task.removesuffix("-mixed")]
        for fewer, ranks in sorted({(-r["bits"], r["ranks"]) for r in of_task if r["ranks"] > 1}):
            own = [run for run in of_task if (run["ranks"], run["bits"]) == (ranks, -fewer)]
            steps = steps_over_ddp(ddp_losses(dense, own), mean(run["loss"] for run in own))
            by_seed = [steps_over_ddp(ddp_losses(dense, [run]), run["loss"]) for run in own]
            yield Row(task, -fewer, ranks, steps, by_seed)


def texts() -> dict[str, str]:
    """Return a table of the steps, with those of the worst seed, by task and bits."""
    runs = read("few_bits_steps")["runs"]
    cells: dict[tuple[str, int], dict[float, str]] = defaultdict(dict)
    for task, bits, ranks, steps, by_seed in steps_rows(runs):
        if task == "gpt-adamw" and bits in (1, 2, 4) and ranks in (4, 16):
            continue  # in the table of pages/methods.py
        worst = {1: "one seed", 2: "two seeds"}.get(len(by_seed), f"{max(by_seed):.2f}")
        cells[TASKS[task], ranks][bits] = f"{steps:.2f} ({worst})"
    widths = sorted({bits for own in cells.values() for bits in own}, reverse=True)
    rows = [(*case, *(own.get(bits, "") for bits in widths)) for case, own in cells.items()]
    return {"few_bits steps": table(("task", "ranks", *(f"`bits={b}`" for b in widths)), rows)}
