"""Time and memory of PeriodicSync for a large model."""

from harness.layout import hardware, table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return a paragraph and a table on time and memory of a large model, by marker."""
    result = read("block_sync")
    times, extra = result["median_s"], result["extra_bytes"]
    rows = [
        (
            "compute time per round",
            f"{times['round']:.2f} s, "
            f"as long as copying the model {times['round'] / times['copy']:.1f} times",
        ),
        (
            "the same in plain PyTorch, without encoding",
            f"{times['plain PyTorch'] / times['round']:.1f} times as long",
        ),
        (
            "extra bytes per parameter: training, `save`, `state_dict` (SGD)",
            ", ".join(f"{one:.1f}" for one in extra.values()),
        ),
    ]
    text = (
        f"The model has {result['millions']} million float32 parameters, "
        f"and two ranks share {hardware(result)}."
    )
    return {"block_sync": wrapped(text), "block_sync table": table(("", "median"), rows)}
