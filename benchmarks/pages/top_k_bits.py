"""The steps of Top-k with and without quantized values."""

from collections import defaultdict
from statistics import mean

from harness.layout import table, wrapped
from harness.results import Result, read
from pages.few_bits import ddp_losses
from slow_links.curves import steps_over_ddp

TASKS = {"text": "text", "images": "images", "split": "images, split classes"}
TASKS["gpt"] = "small GPT, AdamW"
PLAIN, README = (0.01, 32), (0.04, 2)  # density and bits


def runs_of(**case: object) -> list[Result]:
    """Return the runs with these values."""
    return [run for run in read("top_k_bits")["runs"] if case.items() <= run.items()]


def steps_of(runs: list[Result]) -> float:
    """Return the steps of some runs over those of dense runs with the same seeds."""
    task, longest = runs[0]["task"], runs[0]["steps"]
    # Dense runs do not depend on who reads what.
    dense = runs_of(task=task.replace("split", "images"))
    dense = read("tuned_ddp")["runs"] if task == "gpt" else dense
    near = [run for run in dense if longest / 2 <= run["steps"] <= longest]
    return steps_over_ddp(ddp_losses(near, runs), mean(run["loss"] for run in runs))


def row_of(runs: list[Result]) -> tuple[str, ...]:
    """Return the row of runs that differ only in their seeds."""
    first, worst = runs[0], max(steps_of([run]) for run in runs)
    name = TASKS[first["task"]]
    bits = f", bits={first['bits']}" if first["bits"] < 32 else ""
    return (
        name if len(runs) > 1 else f"{name}, {first['steps']:,} steps, one seed",
        str(first["ranks"]),
        f"`density={first['density']}{bits}`",
        f"{mean(run['sent_bits'] for run in runs):.2f}",
        f"{steps_of(runs):.2f}" + (f" ({worst:.2f})" if len(runs) > 1 else ""),
    )


def texts() -> dict[str, str]:
    """Return the table, and the sentence on the cost of a density alone."""
    groups = defaultdict(list)
    for run in runs_of():
        if run["ranks"] > 1:
            place = list(TASKS).index(run["task"])
            groups[place, run["steps"], run["ranks"], run["density"]].append(run)
    rows = [row_of(runs) for _, runs in sorted(groups.items())]

    def both(density: float, bits: int) -> str:
        case = {"density": density, "bits": bits, "ranks": 4, "steps": 600}
        found = (steps_of(runs_of(task=task, **case)) for task in ("text", "images"))
        return " and ".join(f"{one:.2f}" for one in found)

    return {
        "top-k bits table": table(("task", "ranks", "options", "bits", "steps"), rows),
        "plain top-k cost": wrapped(
            f"On two small models with SGD and 4 ranks, `density=0.01` alone needs {both(*PLAIN)} "
            f"times the steps of dense training, and `density=0.04, bits=2` needs {both(*README)}."
        ),
    }
