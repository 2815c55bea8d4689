"""Time, memory and bytes of gradients below 2 bits."""

from statistics import mean, median

from harness.layout import hardware, span, table
from harness.results import Result, read


def cost_table(runs: list[Result]) -> str:
    """Return a column for each number of bits."""
    costs, counted = ([run for run in runs if key in run] for key in ("seconds", "hosts"))
    times = [[median(run["seconds"][name]) for name in ("step", "copy")] for run in costs]
    work = f"time per step, GPT-2's shapes, 2 single-threaded ranks on {hardware(costs[0])}"
    rows = [
        (work, *(f"{step:.2f} s" for step, _ in times)),
        ("relative to copying the gradient", *(f"{step / copy:.1f}" for step, copy in times)),
        ("extra bytes per parameter", *(f"{run['extra_bytes']:.1f}" for run in costs)),
    ]
    threads = next(run["step_s"] for run in runs if "threads" in run)
    rows.insert(2, ("speedup with two threads", f"{threads['1'] / threads['2']:.2f}", "", ""))
    hosts = f"{counted[0]['hosts']} to {counted[-1]['hosts']} hosts"
    for kind, name in ("payload", "payload"), ("frames", "at the network interface"):
        cells = (
            [4 * run["bytes"][str(cost["bits"])][kind] / (1 - 1 / run["hosts"]) for run in counted]
            for cost in costs
        )
        label = f"traffic of the busiest of {hosts}, {name}"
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
    return {
        "step overhead": overhead_table(read("step_overhead")),
        "top_k cost": cost_table(read("below_2_bits")["runs"]),
    }
