"""Fine-tuning of a pretrained model."""

import math
import sys
from statistics import median

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read
from slow_links.curves import best_rate, rate_text, steps_to


def best_runs(runs: list[Result], methods: list[str]) -> dict[str, Result]:
    """Return the run of each method at its best learning rate, with that rate as text."""
    found = {}
    for method in methods:
        tried = [run for run in runs if run.get("method") == method.removesuffix(", float16")]
        best = next(run for run in tried if run["lr"] == best_rate(tried))
        found[method] = best | {"method": method, "rate": rate_text(best["lr"], tried)}
    return found


def seconds_to(goal: float, run: Result, timed: Result) -> float:
    """Return the time until a run has a model of some loss on all ranks."""
    steps = steps_to([(0, timed["first_loss"]), *run["curve"]], goal)
    return steps * median(timed["step_s"][run["method"]]) + timed["finish_s"][run["method"]]


def texts() -> dict[str, str]:
    """Return a paragraph and a table."""
    runs = read("finetuning")["runs"]
    timed = next((run for run in reversed(runs) if "step_s" in run), None)
    if timed is None:
        sys.exit("finetuning.json has no times yet; run bench_finetuning.py with --turns above 0")
    best, steps, rows = best_runs(runs, list(timed["step_s"])), timed["steps"], []
    goal = math.ceil(100 * max(run["curve"][-1][1] for run in best.values())) / 100
    for method, run in best.items():
        step_s = timed["step_s"][method]
        times = seconds_to(goal, run, timed), steps * median(step_s) + timed["finish_s"][method]
        seconds = (f"{one:,.0f} s" for one in times)
        rows.append(
            (method, run["rate"], span(step_s, ".2f"), *seconds, f"{run['curve'][-1][1]:.3f}")
        )
    text = (
        f"Fine-tuning {timed['name'].rpartition('/')[2]} in float32 on Python code, from a loss of "
        f"{timed['first_loss']:.2f}: AdamW, one seed, two emulated hosts at 100 Mbit/s on "
        f"{hardware(timed)}. Each rank has one core and reads 128 tokens in a step, so one alone "
        f"reads half as many. Times are steps times the median of {timed['turns']} timings, plus "
        f"{timed['finish_s']['PeriodicSync']:.0f} s for `synchronize()`; the steps to a loss are "
        f"interpolated between {len(run['curve'])} evaluations. DDP is timed with gloo, and its "
        "losses come from one rank that reads the tokens of both. "
        "With gradients in float16 it is only timed, and given the losses of float32."
    )
    heads = ("method", "rate", "s/step", f"to loss {goal:.2f}", f"all {steps} steps", "final loss")
    return {"finetuning": wrapped(text), "finetuning table": table(heads, rows)}
