"""The steps of Top-k with and without quantized values."""

from statistics import mean

from harness.layout import wrapped
from harness.results import Result, read
from pages.few_bits import ddp_losses
from slow_links.curves import steps_over_ddp

PLAIN, QUANTIZED = (0.01, 32), (0.04, 2)  # density and bits


def runs_of(**case: object) -> list[Result]:
    """Return the runs with these values."""
    return [run for run in read("top_k_bits")["runs"] if case.items() <= run.items()]


def steps_of(runs: list[Result]) -> float:
    """Return the steps of some runs over those of dense runs with the same seeds."""
    task, longest = runs[0]["task"], runs[0]["steps"]
    dense = read("tuned_ddp")["runs"] if task == "gpt" else runs_of(task=task)
    near = [run for run in dense if longest / 2 <= run["steps"] <= longest]
    return steps_over_ddp(ddp_losses(near, runs), mean(run["loss"] for run in runs))


def texts() -> dict[str, str]:
    """Return the sentence on the cost of Top-k without scales."""

    def both(density: float, bits: int) -> str:
        case = {"density": density, "bits": bits, "ranks": 4, "steps": 600}
        found = (steps_of(runs_of(task=task, **case)) for task in ("text", "images"))
        return " and ".join(f"{one:.2f}" for one in found)

    return {
        "plain top-k cost": wrapped(
            f"Without scales, on the text and the images, `TopK(0.01)` needs {both(*PLAIN)} "
            f"times the steps, and `TopK(0.04, bits=2)` needs {both(*QUANTIZED)}."
        ),
    }
