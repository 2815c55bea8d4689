"""Fine-tuning of a pretrained model."""

from harness.layout import hardware, span, table, wrapped
from harness.results import read
from slow_links.curves import best_rate, rate_text


def texts() -> dict[str, str]:
    """Return a paragraph and a table of the longest stored runs."""
    runs, rows = read("finetuning")["runs"], []
    still = next(run for run in runs if run["lr"] == 0)
    steps = max(run["steps"] for run in runs)
    runs = [run for run in runs if run is not still and run["steps"] == steps]
    for method in dict.fromkeys(run["method"] for run in runs):
        tried = [run for run in runs if run["method"] == method]
        best = next(run for run in tried if run["lr"] == best_rate(tried))
        seconds = span((run["seconds"] for run in tried), ".0f")
        if method == "DDP":
            computed = steps * still["fastest_step_s"]
            seconds = f"{computed:,.0f}, computed from a step; {seconds} without a link"
        rows.append((method, rate_text(best["lr"], tried), f"{best['loss']:.3f}", seconds))
    text = (
        f"Fine-tuning {still['name'].rpartition('/')[2]} in float32 on Python code, from a loss of "
        f"{still['loss']:.2f}: {steps} steps of AdamW, one seed, two hosts at 100 Mbit/s on "
        f"{hardware(still)}. Each rank has one core and reads one window in a step, so one alone "
        "reads half the text. Times range over the tried rates."
    )
    return {
        "finetuning": wrapped(text),
        "finetuning table": table(("method", "rate", "loss", "seconds"), rows),
    }
