"""The steps of the parameter server in a simulation, and its speedup on real ranks."""

from collections import defaultdict
from statistics import mean

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.methods import SEEDS, Point, point_of
from slow_links.curves import tuned_settings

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
    if runs[0].get("part") == "speculation":
        ddp = [run for run in read("uneven")["runs"] if run["method"] == "DDP"]
    elif runs[0]["warmup"] != tuned_settings()["warmup"]:
        ddp = [run for run in read("few_bits_steps")["runs"] if run["task"] == task]
    return point_of(runs, "", 0, ddp)


def steps_cell(runs: list[Result]) -> str:
    """Return the steps over DDP's, and in parentheses those of the worst seed."""
    point = beside_ddp(runs)
    return f"{point.steps:.2f} ({point.spread[1]:.2f})"


def steps_text(runs: list[Result]) -> str:
    """Return the steps of the most workers, on the seeds that nothing was tuned on."""
    most = max(run["workers"] for run in runs)
    own = [run for run in runs if run["seed"] < SEEDS and run["warmup"] == 60]
    cases = dict(grouped(own, "workers", "case"))
    slow, stalls = (steps_cell(cases[most, case]) for case in ("slow", "stalls"))
    return wrapped(
        f"With {most} workers on a simulated clock, the steps are {slow} with a straggler, and "
        f"{stalls} with random stalls."
    )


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
    heads = "case", "all-reduce, per step", "server, per step", "steps", "speedup"
    text = (
        f"Four workers and a server train the small GPT on {hardware(runs[0])}, over an emulated "
        "link of 10 Gbit/s. Sleeping pads each gradient to 60 ms. The first 100 steps wait for "
        "all workers. A step of all-reduce is calculated: the slowest gradient, plus the "
        "overhead measured on equal ranks."
    )
    return {"server speedup": wrapped(text), "server speedup table": table(heads, rows)}


def texts() -> dict[str, str]:
    """Return the tables."""
    runs = [run for run in read("server_steps")["runs"] if run["policy"] == "speculate"]
    timed = [run for run in read("uneven")["runs"] if "allreduce_s" in run]
    tables = {"server steps": steps_text(runs)}
    return tables | (speedup_texts(timed) if timed else {})
