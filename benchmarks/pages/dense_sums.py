"""The exact all-reduce of dense arrays between hosts."""

from collections import defaultdict

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.accel import speedup


def speedups(result: Result) -> str:
    """Return the table, with a line for each job."""
    dense = [row for row in result["rows"] if (row["nonzero"], row["hosts"]) == ("all", 2)]
    lines: dict[tuple[object, ...], list[str]] = defaultdict(list)
    for row in dense:
        lines[row["mpi"], row["gbit"]].append(f"{speedup(row):.2f}")
    sizes = dict.fromkeys(f"{row['mb']} MB" for row in dense)
    return table(["library", "Gbit/s", *sizes], ([*job, *cells] for job, cells in lines.items()))


def texts() -> dict[str, str]:
    """Return the table and its caption."""
    result = read("dense_sums")
    return {
        "dense sums": wrapped(
            "These are the speedups of our exact all-reduce over the library's `Allreduce`, in "
            "place, for arrays of float64 without zeros. Two hosts communicate by TCP. They share "
            f"{hardware(result)}, which are the limit at 100 Gbit/s."
        ),
        "dense sums table": speedups(result),
    }
