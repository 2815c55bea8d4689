"""Fine-tuning of a pretrained model."""

from statistics import median

from harness.layout import hardware, table, wrapped
from harness.results import read
from slow_links.curves import rate_text


def texts() -> dict[str, str]:
    """Return a paragraph and a table of the longest stored runs."""
    runs, rows = read("finetuning")["runs"], []
    still = next(run for run in runs if "tried" not in run)
    steps = max(run["steps"] for run in runs)
    for run in (run for run in runs if "tried" in run and run["steps"] == steps):
        best = run["tried"][0]
        seconds = f"{median(one['seconds'] for one in run['tried']):.0f} s"
        if run["method"] == "DDP":
            seconds = f"{steps * still['seconds']:,.0f} s, from one step; {seconds} without a link"
        rows.append(
            (run["method"], rate_text(best["lr"], run["tried"]), f"{best['loss']:.3f}", seconds)
        )
    text = (
        f"{steps} steps of {still['name'].rpartition('/')[2]} with AdamW on Python code, from a "
        f"loss of {still['loss']:.2f}; two hosts at 100 Mbit/s on {hardware(still)}, one seed:"
    )
    return {
        "finetuning": wrapped(text),
        "finetuning table": table(("method", "rate", "loss", "time"), rows),
    }
