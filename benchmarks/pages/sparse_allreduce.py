"""The speedups of the sparse all-reduce and of `Averager`."""

from harness.layout import hardware, span, table, wrapped
from harness.results import read

COLUMNS = {"sum": ("sum by hand", "sum"), "step": ("step by hand", "step")}


def speedups(theirs: str, ours: str, **case: object) -> list[float]:
    """Return those of all rows that have these values."""
    rows = (row for row in read("sparse_allreduce")["rows"] if case.items() <= row.items())
    return [one[theirs] / one[ours] for row in rows if theirs in (one := row["seconds"])]


def texts() -> dict[str, str]:
    """Return a row for each size, and the figures for gloo and for many small arrays."""
    result = read("sparse_allreduce")
    sizes = {row["n"]: row["compressed"] for row in result["rows"] if "arrays" not in row}
    rows = [
        (
            f"{n:,}" + ("" if compressed else " (too few for a step to compress)"),
            *(span(speedups(*pair, n=n)) for pair in COLUMNS.values()),
        )
        for n, compressed in sizes.items()
    ]
    libraries = " and ".join(dict.fromkeys(row["mpi"] for row in result["rows"]))
    many = next(row for row in result["rows"] if "arrays" in row)
    return {
        "sparse": wrapped(
            f"These speedups over NumPy at a density of 1% range over {libraries}, with two ranks "
            f"on one node or on two hosts at 10 Gbit/s, on {hardware(result)}."
        ),
        "sparse table": table(("entries", *COLUMNS), rows),
        "many arrays": wrapped(
            "The speedup of `sparse_allreduce` over gloo is at least "
            f"{min(speedups('sum by gloo', 'sum')):.1f}, "
            "though gloo's threads have no spare core here. An uncompressed `Averager` of "
            f"{many['arrays']} arrays of {many['n']:,} entries has a speedup of "
            f"{span(speedups('by hand', 'new arrays'))} over one `Allreduce` per array, or "
            f"{span(speedups('by hand', 'with out'))} with `out=`."
        ),
    }
