"""Steps, time, bytes and memory of gradients in few bits."""

from collections import defaultdict
from statistics import mean, median

import numpy as np
from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read
from pages.headline import ALONE, lines_of

TASKS = {
    "gpt-adamw": "GPT, AdamW",
    "gpt-muon": "GPT, Muon",
    "cnn-sgd": "CNN, SGD with momentum",
    "distilgpt2": "fine-tuning distilgpt2, AdamW",
}
SLOW = "100 Mbit/s"
Losses = dict[tuple[int, int, int], list[float]]  # by ranks, bits and steps


def losses_of(runs: list[Result], task: str) -> Losses:
    """Return the final losses of all seeds."""
    found: Losses = defaultdict(list)
    for run in (run for run in runs if run["task"] == task):
        found[run["ranks"], run["bits"], run["steps"]].append(run["loss"])
    return dict(found)


def steps_over_ddp(losses: Losses, loss: float) -> float:
    """Return the steps of a run that ends at this loss, over those that DDP needs for it.

    The loss is taken as linear in the logarithm of the steps, between DDP's two nearest lengths.
    """
    points = sorted((mean(each), np.log(key[2])) for key, each in losses.items() if key[0] == 1)
    at = min(max(1, sum(one < loss for one, _ in points)), len(points) - 1)
    (low, longer), (high, shorter) = points[at - 1 : at + 1]
    needed = longer + (shorter - longer) * (loss - low) / (high - low)
    return float(np.exp(max(steps for _, steps in points) - needed))


def compared(runs: list[Result], task: str, ranks: int, bits: int) -> tuple[list[float], Losses]:
    """Return the losses of one way, and all losses of the task on the same seeds."""
    own = [run for run in runs if (run["task"], run["ranks"], run["bits"]) == (task, ranks, bits)]
    seeds = {run["seed"] for run in own}
    return [run["loss"] for run in own], losses_of([r for r in runs if r["seed"] in seeds], task)


def steps_table(runs: list[Result]) -> str:
    """Return the losses and steps of each task, number of bits and number of ranks."""
    rows = []
    for task, name in TASKS.items():
        ways = {(-run["bits"], run["ranks"], run["steps"]) for run in runs if run["task"] == task}
        for fewer, ranks, steps in sorted(way for way in ways if way[1] > 1):
            own, losses = compared(runs, task, ranks, -fewer)
            finals = (
                f"{mean(each):.3f}" + f" ({span(each, '.3f')})" * (len(each) > 1)
                for each in (own, losses[1, 32, steps])
            )
            rows.append(
                (
                    name,
                    -fewer,
                    ranks,
                    len(own),
                    *finals,
                    f"**{steps_over_ddp(losses, mean(own)):.2f}**",
                )
            )
    return table(("training", "bits", "ranks", "seeds", "loss", "DDP's loss", "steps"), rows)


def time_table(timed: list[Result], runs: list[Result]) -> str:
    """Return the time to DDP's final loss over the slow link, by method."""
    own, losses = compared(runs, "gpt-adamw", 2, 4)
    steps, others = max(key[2] for key in losses), lines_of(read("headline")["runs"])
    factors = {"4": steps_over_ddp(losses, mean(own))}
    for method in "PeriodicSync", "DDP, PowerSGD rank 4":
        finals = others[method].curves[:, -1, 1]
        same_seeds = losses_of([run for run in runs if run["seed"] < len(finals)], "gpt-adamw")
        factors[method] = steps_over_ddp(same_seeds, finals.mean())
    factors |= dict.fromkeys(("DDP, float16", "DDP", ALONE), 1.0)
    seconds = {
        k: v
        for run in timed
        if run.get("link", "") in (SLOW, None)
        for k, v in run["step_s"].items()
    }
    ms = {method: [1e3 * one for one in each] for method, each in seconds.items()}
    rows = [
        (
            "`compress_gradients`, 4 bits" if method == "4" else method,
            f"{median(ms[method]):.0f} ({span(ms[method], '.0f')})",
            f"{factor:.2f}",
            f"{steps * factor * median(seconds[method]):.0f} s",
        )
        for method, factor in factors.items()
    ]
    return table(("method", "ms a step", "steps over DDP's", "to DDP's final loss"), rows)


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
        (f"work of a step, {cost['millions']} million parameters, two ranks of one thread", work),
        ("the same in plain PyTorch, as on a GPU", f"{plain / fused:.0f} times as long"),
        ("extra bytes of memory for each parameter", f"{cost['extra_bytes']:.1f}"),
    ]
    counted = [run for run in timed if "hosts" in run]
    hosts = ", ".join(str(run["hosts"]) for run in counted)
    for kind, name in (
        ("payload", "in messages"),
        ("frames", "at the host's network interface"),
    ):
        cells = (
            span((4 * run["bytes"][bits][kind] / (1 - 1 / run["hosts"]) for run in counted), ".2f")
            for bits in "2348"
        )
        rows.append((f"bits sent at 2, 3, 4 and 8 on {hosts} hosts, {name}", "; ".join(cells)))
    return table(("", "measured"), rows)


def texts() -> dict[str, str]:
    """Return the tables, and the machine that timed them."""
    runs, timed = read("few_bits_steps")["runs"], read("few_bits")["runs"]
    about = next(run for run in timed if run.get("link") == SLOW)
    machine = (
        f"The GPT with AdamW on two test hosts with one core each and {SLOW}, "
        f"on {hardware(about)}. "
        f"A step is the median of {about['repeats']} timings, taken in turns. "
        "The time to DDP's final loss is that, times the steps that at least three seeds give."
    )
    return {
        "few_bits steps": steps_table(runs),
        "few_bits machine": wrapped(machine),
        "few_bits time": time_table(timed, runs),
        "few_bits auto": auto_table(timed),
        "few_bits cost": cost_table(timed),
    }
