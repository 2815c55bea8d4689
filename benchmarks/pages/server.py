"""The steps of the parameter server in a simulation, and its speedup on real ranks."""

from collections import defaultdict
from statistics import mean

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.methods import SEEDS, Point, point_of
from slow_links.curves import tuned_settings

MODELS = {"gpt-adamw": "GPT, AdamW", "cnn-sgd": "CNN, SGD"}
CASES = {"equal": "equal ranks", "slow": "one straggler", "stalls": "random stalls"}


def grouped(runs: list[Result], *keys: str) -> list[tuple[tuple, list[Result]]]:
    """Return the runs by their values of some keys, in the order of those."""
    groups = defaultdict(list)
    for run in runs:
        groups[tuple(run[key] for key in keys)].append(run)
    return sorted(groups.items())


def beside_ddp(runs: list[Result]) -> Point:
    """Compare runs with those of DDP that have the same model, warm-up and seeds."""
    task, ddp = runs[0].get("task"), read("tuned_ddp")["runs"]
    if runs[0]["warmup"] != tuned_settings()["warmup"]:
        ddp = [run for run in read("few_bits_steps")["runs"] if run["task"] == task]
    return point_of(runs, "", 0, ddp)


def steps_cell(runs: list[Result]) -> str:
    """Return the steps over DDP's, and in parentheses those of the worst seed."""
    if not runs:
        return ""
    point = beside_ddp(runs)
    return f"{point.steps:.2f} ({point.spread[1]:.2f})"


def steps_table(runs: list[Result]) -> str:
    """Return the steps on the seeds that nothing was tuned on."""
    rows, uneven = [], ("slow", "stalls")  # methods.py has the equal ranks
    reported = [run for run in runs if run["seed"] < SEEDS and run["warmup"] == 60]
    for (task, *settings), own in grouped(reported, "task", "workers"):
        cells = (steps_cell([run for run in own if run["case"] == case]) for case in uneven)
        rows.append((MODELS[task], *settings, *cells))
    return table(("task", "workers", *map(CASES.get, uneven)), rows)


def speedup(runs: list[Result]) -> float:
    """Return the speedup over all-reduce to the same loss, for the timed runs of one case."""
    theirs, ours = (mean(run[key] for run in runs) for key in ("allreduce_s", "step_s"))
    return theirs / ours / max(1, beside_ddp(runs).steps)


def speedup_texts(runs: list[Result]) -> dict[str, str]:
    """Return the speedups on real ranks."""
    rows = []
    for (case,), own in grouped(runs, "case"):
        times = (
            f"{1e3 * mean(run[key] for run in own):.0f} ms" for key in ("allreduce_s", "step_s")
        )
        rows.append((CASES[case], *times, steps_cell(own), f"{speedup(own):.2f}"))
    heads = "case", "step of all-reduce", "of the server", "steps", "speedup"
    text = (
        f"Four workers and a server train the small GPT on {hardware(runs[0])}, over an emulated "
        "link of 10 Gbit/s. Sleeping pads each gradient to 60 ms. The speedup includes the "
        "synchronous start. A step of all-reduce is calculated: the slowest gradient, plus the "
        "overhead measured on equal ranks."
    )
    return {"server speedup": wrapped(text), "server speedup table": table(heads, rows)}


def texts() -> dict[str, str]:
    """Return the tables."""
    runs = [run for run in read("server_steps")["runs"] if run["policy"] == "speculate"]
    timed = [run for run in read("uneven")["runs"] if "allreduce_s" in run]
    tables = {"server steps table": steps_table(runs)}
    return tables | (speedup_texts(timed) if timed else {})
