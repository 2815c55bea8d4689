"""The steps over DDP's in the stored trainings, from which the package takes its estimates."""

from collections import defaultdict
from collections.abc import Iterator
from statistics import mean
from typing import NamedTuple

from harness.results import Result, read, stored_runs
from slow_links.curves import best_rate, steps_over_ddp

from paropt_hpc.kernels import few_bits

SEEDS = 3  # higher seeds are for tuning
PARAMETERS = 252_576  # of the small GPT
BITS = {"DDP": 32, "4 bits": 4, "1 bit": 1}


class Row(NamedTuple):
    """The steps of a task with some bits and ranks."""

    task: str
    bits: float
    ranks: int
    steps: float


class Cost(NamedTuple):
    """What a method needs to train the small GPT."""

    bits: float  # per parameter and step, of the rank that sends most
    steps: float


def ddp_losses(runs: list[Result], others: list[Result]) -> dict[int, float]:
    """Return DDP's mean final loss by the length of its runs, on the seeds of other runs."""
    seeds = {run["seed"] for run in others}
    losses = defaultdict(list)
    ddp = [run for run in runs if run["ranks"] == 1 and run["seed"] in seeds]
    if len(versions := {run["provenance"]["python"] for run in ddp + others}) > 1:
        raise ValueError(
            f"losses must come from one Python, whose source is the text, got {sorted(versions)}; "
            "train the method and its DDP runs with the same one, by --again"
        )
    for run in ddp:
        losses[run["steps"]].append(run["loss"])
    return {steps: mean(each) for steps, each in losses.items() if len(each) == len(seeds)}


def steps_of(runs: list[Result], baseline: list[Result]) -> float:
    """Compare runs with DDP's on the same seeds."""
    return steps_over_ddp(ddp_losses(baseline, runs), mean(run["loss"] for run in runs))


def few_bits_rows() -> Iterator[Row]:
    """Yield the rows of all tasks; a control with mixed data has the DDP runs of its task."""
    runs = read("few_bits_steps")["runs"]
    for task, bits, ranks in {(run["task"], run["bits"], run["ranks"]) for run in runs}:
        if ranks > 1:
            own = [x for x in runs if (x["task"], x["bits"], x["ranks"]) == (task, bits, ranks)]
            dense = [run for run in runs if run["task"] == task.removesuffix("-mixed")]
            yield Row(task, bits, ranks, steps_of(own, dense))


def costs(ranks: int) -> dict[str, Cost]:
    """Return the cost of each method."""
    gpt = stored_runs("few_bits_steps", task="gpt-adamw")
    length = read("methods")["runs"][0]["steps"]
    found = {}
    for method, bits in BITS.items():
        case = {"ranks": 1 if method == "DDP" else ranks, "bits": bits, "steps": length}
        own = [run for run in gpt if case.items() <= run.items()]
        width = 8 * few_bits.nbytes(PARAMETERS, bits) / PARAMETERS if bits == 4 else bits
        found[method] = Cost(2 * (ranks - 1) / ranks * width, steps_of(own, gpt))
    for method in "PeriodicSync", "Top-k":
        tried = stored_runs("methods", method=method, ranks=ranks)
        own = [run for run in tried if run["lr"] == best_rate(tried) and run["seed"] < SEEDS]
        sent = 8 * mean(run["step_bytes"] for run in own) / PARAMETERS
        found[method] = Cost(sent, steps_of(own, gpt))
    own = stored_runs("top_k_bits", task="gpt", ranks=ranks, density=0.04)
    sent = mean(run["sent_bits"] for run in own)
    return found | {"Top-k in 2 bits": Cost(sent, steps_of(own, read("tuned_ddp")["runs"]))}
