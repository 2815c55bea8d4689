"""The README's first example: the time of each of its calls, and the steps to the same loss."""

from harness.layout import hardware, span, table, wrapped
from harness.results import read
from pages import averager, gossip, top_k_bits, unequal_data
from pages.nodes import RULES
from pages.server import grouped

ENTRIES = 100_000  # of the example
TIMES = "\N{MULTIPLICATION SIGN}"


def extra(steps: list[float]) -> str:
    """Return the range of some ratios as percentages above 1."""
    return span((100 * (one - 1) for one in steps), ".0f") + "%"


def top_k_steps() -> str:
    """Return the steps beyond those of dense training, for all stored tasks and ranks."""
    density, bits = top_k_bits.README
    runs = [run for run in top_k_bits.runs_of(density=density, bits=bits) if run["ranks"] > 1]
    sgd, adam = [], []
    for (task, *_), own in grouped(runs, "task", "ranks", "steps"):
        (adam if task == "gpt" else sgd).append(top_k_bits.steps_of(own))
    return f"{extra(sgd)} with SGD; {extra(adam)} with AdamW"


def gossip_steps() -> str:
    """Return the same for a mesh in 4 bits without overlap; a ring of four nodes is a mesh too."""
    cases = [{"graph": "mesh", "rule": "momentum"}, {"rule": RULES["Averager"]}]
    cases.append({"graph": "ring", "ranks": 4, "rule": "momentum"})
    runs = [run for case in cases for run in gossip.runs_of("gossip_steps", **case, overlap=False)]
    groups = grouped(runs, "task", "ranks", "rule")
    equal = [gossip.over_ddp(own, task).steps for (task, *_), own in groups]
    runs = gossip.runs_of("unequal_data", part="cnn", method="default", sizes=6 * [3])
    unequal = [unequal_data.steps_of(own, lr) for (lr,), own in grouped(runs, "lr")]
    return f"{extra(equal)} after tuning; {extra(unequal)} if the ranks' data differ"


def texts() -> dict[str, str]:
    """Return the table, and what it was measured on."""
    result, (*_, plain, place), rows = read("averager"), averager.places(), []
    for name, steps in ("Top-k", top_k_steps()), ("gossip", gossip_steps()):
        case = f"README's {name}"
        (shown,), (single,) = (
            averager.speedups(case=case, place=one, entries=ENTRIES) for one in (place, plain)
        )
        sizes = span(averager.speedups(case=case, place=place), ".2f").replace(" to", f"{TIMES} to")
        rows.append((name, f"{shown:.2f}{TIMES}", sizes + TIMES, f"{single:.2f}{TIMES}", steps))
    if report := result.get("report"):
        later, first = (1e3 * report[key] for key in ("later_s", "first_s"))
        cost = f"{first:.0f} ms at first, then {later:.0f} ms"
        cost += f"; recording adds {1e6 * report['recording_s']:.1f} µs per step"
        rows.append(("`report()`", cost, "", "", ""))
    sizes = f"the same, {averager.SIZES} entries"
    heads = "call", "2 ranks per host", sizes, "1 rank per host", "extra steps to the same loss"
    return {
        "first example": wrapped(
            "A step of the first example, after Top-k's warm-up, is timed against `Allreduce` on "
            f"two hosts that share {hardware(result)}, at 10 Gbit/s. Steps are counted on small "
            "models."
        ),
        "first example table": table(heads, rows),
    }
