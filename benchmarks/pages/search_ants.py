"""The speedup of the ant system, whose ranks divide the ants."""

from statistics import median

from harness.layout import wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the text under each marker."""
    result = read("ants")
    ranks = max(row["ranks"] for row in result["rows"])
    alone, shared = (
        median(row["seconds"] for row in result["rows"] if row["ranks"] == size)
        for size in (1, ranks)
    )
    return {
        "search ants": wrapped(
            f"On {result['map']}, {result['generations']} generations of `mmas` take {alone:.1f} s "
            f"on one rank and {shared:.1f} s on {ranks}, a speedup of {alone / shared:.2f} with "
            f"the same tour. Both are medians of {result['repeats']} runs with one thread per rank "
            f"({result['provenance']['processor']})."
        )
    }
