"""Hierarchical gossip and Top-k: the bytes on a link, the steps, and the time to a loss."""

from harness.layout import hardware, table, wrapped
from pages import methods
from pages.gossip import over_ddp, runs_of, steps_cell

RULES = {"Averager": "nodes average parameters", "paropt train": "nodes average gradients"}


def bytes_texts() -> dict[str, str]:
    """Return the bytes of a step, also over those with the fewest ranks per node."""
    runs = sorted(runs_of("nodes", part="bytes"), key=lambda run: run["per_host"])
    first = runs[0]["step_bytes"]
    rows = [
        (
            run["per_host"],
            *(f"{n / 1e3:,.0f} ({n / first[name]:.2f})" for name, n in run["step_bytes"].items()),
        )
        for run in runs
    ]
    text = (
        "These are the kilobytes that one of {hosts} hosts sends in a step on {entries:,} floats, "
        "by its interface counter, and in parentheses relative to the first row. The mesh is "
        "uncompressed, and Top-k selects 1% of independent random entries."
    )
    return {
        "node bytes": wrapped(text.format(**runs[0])),
        "node bytes table": table(("ranks per node", *first), rows),
    }


def times_texts() -> dict[str, str]:
    """Return the steps and the speedup of gossip in both loops."""
    run = runs_of("nodes", part="times")[-1]
    seconds, rows = run["step_s"], []
    # An all-reduce in few bits compresses one message per node.
    baseline = max(1, methods.points_of(run["hosts"])["4 bits"].steps) * seconds["4 bits"]
    for name, rule in RULES.items():
        plain, late = (runs_of("gossip_steps", rule=rule, overlap=one) for one in (False, True))
        speedup = f"{baseline / seconds[name] / max(1, over_ddp(late).steps):.2f}" if late else ""
        steps = steps_cell(plain), steps_cell(late)
        rows.append((f"`{name}`", *steps, f"{1e3 * seconds[name]:.0f}", speedup))
    text = (
        f"The small GPT gossips in 4 bits on a ring of {run['hosts']} nodes with {run['per_host']} "
        "ranks each. Times are with "
        "overlap, on hosts at 100 Mbit/s and 50 ms, for gradients that sleep for 60 ms, on "
        f"{hardware(run)}. The speedup is over the 4-bit all-reduce, whose step "
        f"takes {1e3 * seconds['4 bits']:.0f} ms."
    )
    heads = "loop", "steps", "steps with overlap", "ms per step", "speedup"
    return {"node times": wrapped(text), "node times table": table(heads, rows)}


def texts() -> dict[str, str]:
    """Return the tables of the parts that are measured."""
    parts = {"bytes": bytes_texts, "times": times_texts}
    found = (make() for part, make in parts.items() if runs_of("nodes", part=part))
    return {marker: text for each in found for marker, text in each.items()}
