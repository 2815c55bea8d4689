"""The time to the same loss of ``method="gossip"`` beside ``"quantized"``, at a long latency."""

from statistics import mean

from harness.layout import hardware, table, wrapped
from harness.results import Result, grouped, stored_runs
from slow_links.curves import steps_over_ddp

QUANTIZED = {"method": "quantized"}
OVERLAPPED = {"method": "gossip", "overlap": True}


def timing() -> Result:
    """Return the run that has timed the steps."""
    (run,) = stored_runs("gossip_method", part="times")
    return run


def losses(options: Result, **case: int) -> dict[int, float]:
    """Return the mean final loss by the length of the runs."""
    lengths = grouped(stored_runs("gossip_method", options=options, **case), "steps")
    return {steps: mean(run["loss"] for run in runs) for (steps,), runs in lengths}


def steps_of(options: Result, **case: int) -> float:
    """Return the steps over those that quantization needs for the same loss."""
    own = losses(options, **case)
    return steps_over_ddp(losses(QUANTIZED, **case), own[max(own)])


def step_seconds(options: Result) -> float:
    """Return the time of a step."""
    return next(row["step_s"] for row in timing()["rows"] if row["options"] == options)


def speedup(options: Result) -> float:
    """Return that over quantization; fewer steps count as chance."""
    return step_seconds(QUANTIZED) / step_seconds(options) / max(1, steps_of(options))


def call_of(options: Result) -> str:
    """Return the arguments as code."""
    return f'`method="{options["method"]}"{", overlap=True" * ("overlap" in options)}`'


def line_of(options: Result) -> tuple[str, ...]:
    """Return a line of the table."""
    runs = stored_runs("gossip_method", options=options)
    worst = max(steps_of(options, seed=run["seed"]) for run in runs)
    return (
        call_of(options),
        f"{runs[0]['lr']:g}",
        f"{steps_of(options):.2f} ({worst:.2f})",
        f"{1e3 * step_seconds(options):.0f}",
        f"{speedup(options):.1f}",
    )


def texts() -> dict[str, str]:
    """Return the table and its caption."""
    heads = "`Averager`", "learning rate", "steps", "ms per step", "speedup"
    return {
        "gossip method": wrapped(
            "Four ranks train the small GPT on an emulated link of 100 Mbit/s with a latency of "
            f"50 ms, on {hardware(timing())}. For the timing, a gradient is noise and a sleep of "
            "60 ms. The steps and the speedup are relative to the first row, whose exchange starts "
            "when the gradient is complete."
        ),
        "gossip method table": table(heads, (line_of(row["options"]) for row in timing()["rows"])),
    }
