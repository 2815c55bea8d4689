"""Loss and bytes of the methods for slow links, and of streaming."""

import itertools
import operator
from statistics import mean

from harness.layout import span, table, wrapped
from harness.results import Result, read
from slow_links.curves import best_rate, rate_text

BASELINE, RANKS = "DDP, AdamW", 4
USUAL = {"width": 128, "blocks": 4, "text": "library", "steps": 960}
OTHERS = {
    "after 2,880 steps": {"steps": 2880},
    "with 10 million parameters after 500 steps": {"width": 384, "blocks": 6, "steps": 500},
}


def best(runs: list[Result], method: str, **changed: int) -> tuple[str, list[float]]:
    """Return the best rate of a method, and the final losses of its seeds."""
    own = [run for run in runs if (USUAL | changed | {"method": method}).items() <= run.items()]
    rate = best_rate(own)
    return rate_text(rate, own), [run["curve"][-1][1] for run in own if run["lr"] == rate]


def streaming(whole: list[Result]) -> str:
    """Return a table of the losses of streaming, beside those of Top-k over the whole model."""
    case, rows = operator.itemgetter("ranks", "optimizer", "settings"), []
    ordered = sorted(read("streaming")["runs"], key=lambda run: str(case(run)))
    for (ranks, optimizer, settings), group in itertools.groupby(ordered, case):
        runs = list(group)
        named = ", ".join([optimizer, *(f"`{key}={value!r}`" for key, value in settings.items())])
        other = span(best(whole, f"PeriodicSync, {optimizer}")[1], ".3f") if ranks == RANKS else ""
        rows.append((ranks, named, span((run["before_synchronize"] for run in runs), ".3f"), other))
    return table(("ranks", "settings", "streaming", "whole model"), sorted(rows))


def texts() -> dict[str, str]:
    """Return the tables, and a paragraph on longer and larger trainings."""
    runs, rows, others = read("slow_links")["runs"], [], []
    counted = [run for run in runs if "step_bytes" in run and run["width"] == USUAL["width"]]
    sent = {run["method"]: run["step_bytes"] for run in counted}
    dense = mean(best(runs, BASELINE)[1])
    for method in sorted(sent, key=lambda method: (round(sent[BASELINE] / sent[method]), method)):
        rate, losses = best(runs, method)
        loss = f"{mean(losses):.3f} ({mean(losses) / dense - 1:+.1%})"
        rows.append((method, rate, f"{sent[BASELINE] / sent[method]:.0f}", loss))
    for name, changed in OTHERS.items():
        ours, theirs = (best(runs, one, **changed)[1] for one in ("PeriodicSync, AdamW", BASELINE))
        seeds = f"{len(ours)} seeds" if ours[1:] else "one seed†"
        others.append(f"{mean(ours) / mean(theirs) - 1:+.1%} {name} ({seeds})")
    return {
        "slow_links table": table(("method", "rate", "times fewer bytes", "loss"), rows),
        "slow_links others": wrapped(
            f"With AdamW, `PeriodicSync` ends at {', and '.join(others)}."
        ),
        "streaming": streaming(runs),
    }
