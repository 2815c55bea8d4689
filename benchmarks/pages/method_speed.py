"""The speed of the three methods between two hosts."""

from harness.layout import hardware, table, wrapped
from harness.results import read
from pages.loops import METHODS


def speedups(method: str, gbits: int) -> dict[int, float]:
    """Return those over Allreduce, by the number of entries."""
    rows = (row for row in read("method_speed")["links"] if row["gbits"] == gbits)
    return {row["entries"]: row["Allreduce"] / row[method] for row in rows}


def texts() -> dict[str, str]:
    """Return the table, and what it was measured on."""
    rows = [
        (f'`"{name}"`', f"{gbits} Gbit/s", *(f"{x:.1f}" for x in speedups(name, gbits).values()))
        for name in METHODS
        for gbits in (1, 10)
    ]
    lengths = (f"{n:,}" for n in speedups("topk", 10))
    return {
        "method speed": wrapped(
            "These are the speedups of the exchange alone, in place, over a mean by MPICH's "
            "`Allreduce`. Each column is a number of float32 entries. Two hosts share "
            f"{hardware(read('method_speed'))}. Successive gradients are uncorrelated, so Top-k "
            "keeps its lowest density."
        ),
        "method speed table": table(("method", "link", *lengths), rows),
    }
