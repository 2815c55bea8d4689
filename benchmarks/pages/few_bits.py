"""Steps, time, bytes and memory of gradients in few bits."""

from collections import defaultdict
from collections.abc import Iterator
from statistics import mean, median
from typing import NamedTuple

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read
from slow_links.curves import steps_over_ddp

TASKS = {
    "gpt-adamw": "GPT, AdamW",
    "gpt-muon": "GPT, Muon",
    "cnn-sgd": "CNN, SGD with momentum",
    "distilgpt2": "distilgpt2, AdamW, 60 steps",
    "wide-gpt": "wide GPT (0.9 million parameters), AdamW",
    "two-kinds": "GPT, code on half the ranks and prose on the others",
    "two-kinds-mixed": "GPT, both kinds of text on each rank",
    "wide-two-kinds": "wide GPT, code on half the ranks and prose on the others",
    "distilgpt2-long": "distilgpt2 with reduced vocabulary, AdamW, 400 steps (warm-up 50)",
}


def ddp_losses(runs: list[Result], others: list[Result]) -> dict[int, float]:
    """Return DDP's mean final loss by the length of its runs, on the seeds of other runs."""
    seeds, losses = {run["seed"] for run in others}, defaultdict(list)
    for run in runs:
        if run["ranks"] == 1 and run["seed"] in seeds:
            losses[run["steps"]].append(run["loss"])
    return {steps: mean(each) for steps, each in losses.items() if len(each) == len(seeds)}


class Row(NamedTuple):
    """The runs of a task with some bits and ranks."""

    task: str
    bits: float
    ranks: int
    losses: list[float]
    ddp_loss: float
    steps: float


def steps_rows(runs: list[Result]) -> Iterator[Row]:
    """Yield the rows of all tasks; a control with mixed data has the DDP runs of its task."""
    for task in TASKS:
        of_task = [run for run in runs if run["task"] == task]
        dense = [run for run in runs if run["task"] == task.removesuffix("-mixed")]
        for fewer, ranks in sorted({(-r["bits"], r["ranks"]) for r in of_task if r["ranks"] > 1}):
            own = [run for run in of_task if (run["ranks"], run["bits"]) == (ranks, -fewer)]
            losses, ddp = [run["loss"] for run in own], ddp_losses(dense, own)
            yield Row(task, -fewer, ranks, losses, ddp[max(ddp)], steps_over_ddp(ddp, mean(losses)))


def steps_table(runs: list[Result]) -> str:
    """Return the losses and steps of each task, number of bits and number of ranks."""
    rows = []
    for task, bits, ranks, losses, ddp, steps in steps_rows(runs):
        if task == "gpt-adamw" and bits in (1, 2, 4) and ranks in (4, 16):
            continue  # in the table of pages/methods.py
        final = f"{mean(losses):.3f}" + f" ({span(losses, '.3f')})" * (len(losses) > 1)
        rows.append(
            (TASKS[task], bits, ranks, len(losses), final, f"{ddp:.3f}", f"**{steps:.2f}**")
        )
    return table(("task", "bits", "ranks", "seeds", "loss", "DDP's loss", "steps"), rows)


def auto_table(timed: list[Result]) -> str:
    """Return the milliseconds of a step for each link and choice."""
    ways = ("auto", "8", "4", "3", "2", "DDP", "DDP, paropt")
    rows = [
        (run["link"], run["chosen"], *(f"{1e3 * median(run['step_s'][way]):.1f}" for way in ways))
        for run in timed
        if run.get("link")
    ]
    heads = ("link", "chosen bits", "auto", "8", "4", "3", "2", "DDP, gloo", "DDP, paropt")
    return table(heads, rows)


def cost_table(timed: list[Result]) -> str:
    """Return the work and the memory for a large model, and the bytes that leave a host."""
    cost = next(run for run in timed if "seconds" in run)
    copy, fused, plain = (
        median(cost["seconds"][name]) for name in ("copy", "fused", "plain PyTorch")
    )
    work = f"{fused:.2f} s, as long as copying the gradient {fused / copy:.1f} times"
    rows = [
        (f"time per step, {cost['millions']} million parameters, 2 ranks, 1 thread each", work),
        (
            "the same in plain PyTorch, which a GPU falls back to",
            f"{plain / fused:.0f} times as long",
        ),
        ("extra bytes of memory per parameter", f"{cost['extra_bytes']:.1f}"),
    ]
    counted = [run for run in timed if "hosts" in run]
    hosts = ", ".join(str(run["hosts"]) for run in counted)
    for kind, name in (
        ("payload", "payload"),
        ("frames", "at the host's network interface"),
    ):
        cells = (
            span((4 * run["bytes"][bits][kind] / (1 - 1 / run["hosts"]) for run in counted), ".2f")
            for bits in "2348"
        )
        rows.append((f"traffic at 2, 3, 4, 8 bits on {hosts} hosts, {name}", "; ".join(cells)))
    return table(("", "measured"), rows)


def overlap_table(runs: list[Result]) -> str:
    """Return how much longer a step is than one without any exchange; medians over the turns."""

    def longer(run: Result, way: str) -> str:
        pairs = zip(run["step_s"][way], run["step_s"]["alone"], strict=True)
        return f"{100 * median(own / alone - 1 for own, alone in pairs):.0f}%"

    rows = [
        (
            f"{run['parameters'] / 1e6:.1f} million",
            "`PAROPT_LINK`" if run["emulated"] else "TCP",
            *(f"{1e3 * one:,.0f}" for one in (median(run["step_s"]["alone"]), run["backward_s"])),
            f"{1e3 * run['link_s']:.0f}",
            f"**{longer(run, 'compress_gradients')}**",
            "" if run["emulated"] else longer(run, "floor"),
        )
        for run in runs
    ]
    heads = "parameters", "link", "compute (ms)", "backward (ms)", "transfer (ms)"
    return table((*heads, "overhead at 4 bits", "overhead of a bare socket"), rows)


def texts() -> dict[str, str]:
    """Return the tables, and the machine that timed them."""
    runs, timed = read("few_bits_steps")["runs"], read("few_bits")["runs"]
    about = next(run for run in timed if run.get("link"))
    machine = (
        f"The small GPT runs on two hosts that share {hardware(about)}. Times are in "
        f"milliseconds per step, as medians of {about['repeats']} interleaved measurements."
    )
    return {
        "few_bits steps": steps_table(runs),
        "few_bits machine": wrapped(machine),
        "few_bits auto": auto_table(timed),
        "few_bits overlap": overlap_table(read("overlap")["runs"]),
        "few_bits cost": cost_table(timed),
    }
