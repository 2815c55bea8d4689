"""Steps, work, memory and bytes of gradients below 2 bits."""

from statistics import mean, median

from harness.layout import hardware, span, table
from harness.results import Result, read
from pages.few_bits import steps_table


def cost_table(runs: list[Result]) -> str:
    """Return a column for each number of bits."""
    costs, counted = ([run for run in runs if key in run] for key in ("seconds", "hosts"))
    times = [[median(run["seconds"][name]) for name in ("step", "copy")] for run in costs]
    work = f"work of a step, with GPT-2's shapes, two ranks of one thread on {hardware(costs[0])}"
    rows = [
        (work, *(f"{step:.2f} s" for step, _ in times)),
        ("the same in copies of the gradient", *(f"{step / copy:.1f}" for step, copy in times)),
        ("extra bytes for each parameter", *(f"{run['extra_bytes']:.1f}" for run in costs)),
    ]
    threads = next(run["step_s"] for run in runs if "threads" in run)
    rows.insert(
        2, ("speed-up of that work on two threads", f"{threads['1'] / threads['2']:.2f}", "", "")
    )
    hosts = f"{counted[0]['hosts']} to {counted[-1]['hosts']} hosts"
    for kind, name in ("payload", "in messages"), ("frames", "at the network interface"):
        cells = (
            [4 * run["bytes"][str(cost["bits"])][kind] / (1 - 1 / run["hosts"]) for run in counted]
            for cost in costs
        )
        label = f"most bits that one of {hosts} sends for a million parameters, {name}"
        rows.append((label, *(span(one, ".3f") for one in cells)))
    return table(("", *(f"`bits={run['bits']}`" for run in costs)), rows)


def overhead_table(result: Result) -> str:
    """Return a step over one without an exchange, and the processor time of the lanes in it."""

    def cell(turns: list[Result], case: tuple[float, float]) -> str:
        own = [one for one in turns if (one["mbit"], one["bits"]) == case]
        ratio = mean(one["step_s"] / one["plain_s"] for one in own)
        return f"**{ratio:.2f}** ({1e3 * mean(one['background_s'] for one in own):.0f} ms)"

    versions = result["turns"]
    cases = dict.fromkeys((one["mbit"], one["bits"]) for one in versions["current"])
    rows = [
        (f"{mbit:,} Mbit/s", bits, *(cell(one, (mbit, bits)) for one in versions.values()))
        for mbit, bits in cases
    ]
    return table((f"on {hardware(result)}", "bits", *versions), rows)


def texts() -> dict[str, str]:
    """Return the tables."""
    runs = [run for run in read("few_bits_steps")["runs"] if run["bits"] < 2 or run["ranks"] == 1]
    return {
        "top_k steps": steps_table(runs),
        "step overhead": overhead_table(read("step_overhead")),
        "top_k cost": cost_table(read("below_2_bits")["runs"]),
    }
