"""Whole steps with one thread and with two."""

from harness.layout import hardware, table, wrapped
from harness.results import Result, read

STEPS = {
    "quantized": '`"quantized"`',
    "delta": "with delta encoding",
    "rtol": "`rtol=1e-4`",
    "topk": '`"topk"`',
    "gossip": '`"gossip"`',
    "gossip without out": '`"gossip"` without `out=`',
    "plain mixing": "plain mixing in 4 bits",
}


def real_table(rows: list[Result]) -> str:
    """Return the time of each step with one thread, and the speedup by a second."""
    sizes = sorted({row["entries"] for row in rows})
    cells = {
        (
            row["step"],
            row["entries"],
        ): f"{1e3 * row['one_s']:.1f} ms; {row['one_s'] / row['two_s']:.2f}"
        for row in rows
    }
    names = dict.fromkeys(row["step"] for row in rows)
    lines = [(STEPS[name], *(cells[name, n] for n in sizes)) for name in names]
    return table(("step", *(f"{n // 10**6} million" for n in sizes)), lines)


def texts() -> dict[str, str]:
    """Return the caption and the table."""
    result = read("step_threads")
    return {
        "real threads": wrapped(
            "Each cell has the time of a step with one thread, and the speedup by a second one. "
            f"Each column is a number of float32 entries. The step runs on {hardware(result)} as "
            "one of two nodes. Its peer's messages are played back from a recording, so that the "
            "peer takes no core, and their time does not count. Each thread is bound to a core, "
            "and the first one has just written the input."
        ),
        "real threads table": real_table(result["real"]),
    }
