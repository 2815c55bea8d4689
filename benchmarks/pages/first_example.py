"""The README's first example: the time of each of its calls, and the steps to the same loss."""

from harness.layout import hardware, span, table, wrapped
from harness.results import read
from pages import averager, gossip, top_k_bits, unequal_data
from pages.nodes import RULES
from pages.server import grouped

ENTRIES = 100_000  # of the example
TIMES = "\N{MULTIPLICATION SIGN}"


def top_k_steps() -> str:
    """Return the steps over those of dense training, for all stored tasks and ranks."""
    density, bits = top_k_bits.README
    runs = [run for run in top_k_bits.runs_of(density=density, bits=bits) if run["ranks"] > 1]
    sgd, adam = [], []
    for (task, *_), own in grouped(runs, "task", "ranks", "steps"):
        (adam if task == "gpt" else sgd).append(top_k_bits.steps_of(own))
    return f"{span(sgd, '.2f')} with SGD; {span(adam, '.2f')} with AdamW"


def gossip_steps() -> str:
    """Return the same for a mesh in 4 bits without overlap; a ring of four nodes is a mesh too."""
    cases = {"graph": "mesh", "rule": "momentum"}, {"rule": RULES["Averager"]}
    runs = [run for case in cases for run in gossip.runs_of("gossip_steps", **case, overlap=False)]
    groups = grouped(runs, "task", "ranks", "rule")
    equal = [gossip.over_ddp(own, task).steps for (task, *_), own in groups]
    runs = gossip.runs_of("unequal_data", part="cnn", method="default", sizes=6 * [3])
    unequal = [unequal_data.steps_of(own, lr) for (lr,), own in grouped(runs, "lr")]
    return f"{span(equal, '.2f')}; {span(unequal, '.2f')} if the ranks' data differ"


def texts() -> dict[str, str]:
    """Return the table, and what it was measured on."""
    result, place, rows = read("averager"), averager.places()[-1], []
    for name, steps in ("Top-k", top_k_steps()), ("gossip", gossip_steps()):
        case = {"case": f"README's {name}", "place": place}
        (shown,) = averager.speedups(**case, entries=ENTRIES)
        all_sizes = span(averager.speedups(**case), ".2f").replace(" to", f"{TIMES} to") + TIMES
        rows.append((name, f"{shown:.2f}{TIMES}", all_sizes, steps))
    if report := result.get("report"):
        later, first = (1e3 * report[key] for key in ("later_s", "first_s"))
        recording = f"{1e6 * report['recording_s']:.1f} µs in each step"
        rows.append(("`report()`", f"{later:.0f} ms (first: {first:.0f}), and {recording}", "", ""))
    heads = "call", "as shown", f"{averager.SIZES} entries", "steps to the same loss"
    return {
        "first example": wrapped(
            f"The first example is timed against `Allreduce`, on {place} that share "
            f"{hardware(result)}, at 10 Gbit/s. Steps are those of small "
            "models, relative to uncompressed training."
        ),
        "first example table": table(heads, rows),
    }
