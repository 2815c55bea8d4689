"""The memory that each method of Averager adds to a node."""

from harness.layout import span, table, wrapped
from harness.results import Result, read

HEADS = "`method`", "what it keeps", "steady state", "peak", "peak of a jump"
KEEPS = {
    None: "nothing",
    "quantized": "the messages, and the running RMS of the entries",
    "topk": "the messages, and the residual",
    "gossip": "reference vectors for itself and each neighbor, five more, and the messages",
}


def line_of(method: str | None, rows: list[Result]) -> tuple[str, ...]:
    """Return a line of the table."""
    if method in ("quantized", "topk"):
        assert all(row["early"]["form"] == "changes" != row["late"]["form"] for row in rows)
    return (
        f'`"{method}"`' if method else "none",
        KEEPS[method],
        span(row["late"]["memory"] for row in rows),
        span(row["peak"] for row in rows),
        span(row["jump"] for row in rows),
    )


def texts() -> dict[str, str]:
    """Return the table and its caption."""
    result = read("method_memory")
    rows = result["rows"]
    nodes = " and on ".join(map(str, sorted({row["nodes"] for row in rows})))
    lines = (line_of(one, [row for row in rows if row["method"] == one]) for one in KEEPS)
    return {
        "method memory": wrapped(
            "The table gives the resident memory that an `Averager` adds to a node of one rank, in "
            f"bytes per entry. It averages {result['entries']:,} entries of float32 or bfloat16 in "
            f"place, on {nodes} nodes. The last column is for parameters into which the ranks load "
            "other weights, and the two before it for uncorrelated gradients."
        ),
        "method memory table": table(HEADS, lines),
    }
