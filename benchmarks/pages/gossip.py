"""Gossip in 4 bits with overlap on a slow link with a long latency."""

from harness.layout import hardware, table, wrapped
from harness.results import read
from pages import methods

PLAIN = {4: "gossip on a ring", 16: "gossip on a mesh"}
IN_ENGINE = ", in paropt train"
NAMES = {"4 bits": "all-reduce in 4 bits", "PeriodicSync": "`PeriodicSync`"}


def measured(ranks: int) -> dict[str, tuple[float, float, float]]:
    """Return each method's steps over DDP's, its seconds per step, and its speedup."""
    runs = [run for run in read("gossip")["runs"] if run["ranks"] == ranks]
    trained = [run for run in runs if "loss" in run]
    (seconds,) = (run["step_s"] for run in runs if "loss" not in run)
    points = methods.points_of(ranks)
    points[trained[0]["method"]] = methods.point_of(trained, "", 0, methods.of_few_bits())
    steps = {name: max(1, points[name.removesuffix(IN_ENGINE)].steps) for name in seconds}
    baseline = steps["4 bits"] * seconds["4 bits"]
    return {name: (steps[name], own, baseline / own / steps[name]) for name, own in seconds.items()}


def texts() -> dict[str, str]:
    """Return the method and the table."""
    rows = [
        (NAMES.get(name, name), ranks, f"{steps:.2f}", f"{1e3 * seconds:.0f}", f"**{speedup:.2f}**")
        for ranks in PLAIN
        for name, (steps, seconds, speedup) in measured(ranks).items()
    ]
    text = (
        "The small GPT trains on an emulated link of 100 Mbit/s with a latency of 50 ms, on "
        f"{hardware(read('gossip')['runs'][-1])}. Ranks sleep until a gradient has taken 60 ms, "
        "and the all-reduce starts when the gradient is complete. Quantized gossip uses the "
        "learning rate that was best for plain gossip."
    )
    heads = "method", "ranks", "steps", "ms per step", "speedup"
    return {"gossip": wrapped(text), "gossip table": table(heads, rows)}
