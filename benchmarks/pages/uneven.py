"""Gossip and the parameter server beside all-reduce, where ranks are uneven or far apart."""

from statistics import mean

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages import methods
from pages.few_bits import ddp_losses
from slow_links.curves import steps_over_ddp

CASES = {
    "equal": "uniform",
    "slow": "one straggler",
    "stalls": "random stalls",
    "latency": "high latency",
}


def gain(runs: list[Result], workers: int, method: str, case: str) -> tuple[float, bool]:
    """Return the speedup over all-reduce, and whether it is one to the same loss."""

    def found(part: str, name: str) -> list[Result]:
        wanted = {"part": part, "workers": workers, "method": name, "case": case}
        return [run for run in runs if wanted.items() <= run.items()]

    (baseline,), (timed,) = found("steps", "all-reduce"), found("steps", method)
    if trained := found("trainings", method):
        ddp = ddp_losses(methods.of_few_bits(), trained)
        price = steps_over_ddp(ddp, mean(run["loss"] for run in trained))
        return baseline["step_s"] / mean(run["step_s"] for run in trained) / max(1, price), True
    if method.startswith("gossip"):
        price = methods.points_of(workers)[method].steps
        return baseline["step_s"] / timed["step_s"] / max(1, price), True
    return baseline["step_s"] / timed["step_s"], False


def gains() -> dict[tuple[int, str], dict[str, tuple[float, bool]]]:
    """Return the gains by workers and method, and by case."""
    runs = [run for run in read("uneven")["runs"] if run["part"] != "speculation"]
    ways = sorted(
        {(run["workers"], run["method"]) for run in runs if run["method"] != "all-reduce"}
    )
    return {way: {case: gain(runs, *way, case) for case in CASES} for way in ways}


def cell(factor: float, to_a_loss: bool) -> str:
    """Return a gain, bold if it is a clear win."""
    if not to_a_loss:
        return f"≤ {factor:.2f}"
    return f"**{factor:.2f}**" if factor > 1.05 else f"{factor:.2f}"


def texts() -> dict[str, str]:
    """Return the table."""
    rows = [
        (methods.NAMES.get(method, method), workers, *(cell(*one) for one in each.values()))
        for (workers, method), each in gains().items()
    ]
    text = (
        "The baseline of these speedups is all-reduce, for a small GPT on "
        f"{hardware(read('uneven')['runs'][0])}. Sleeping pads each gradient to 60 ms, on "
        "an emulated link of 10 Gbit/s."
    )
    heads = "strategy", "workers", *CASES.values()
    return {"uneven": wrapped(text), "uneven table": table(heads, rows)}
