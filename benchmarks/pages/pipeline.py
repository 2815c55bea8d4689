"""The bubble of a pipeline."""

from harness.layout import table
from harness.results import read


def texts() -> dict[str, str]:
    """Return the table."""
    heads = ("microbatches", "(stages - 1) / (microbatches + stages - 1)", "measured")
    rows = [
        (row["microbatches"], f"{row['formula']:.0%}", f"{row['measured']:.0%}")
        for row in read("pipeline")["rows"]
    ]
    return {"bench_pipeline.py": table(heads, rows)}
