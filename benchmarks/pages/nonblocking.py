"""The worst speedups of the nonblocking calls and the collectives of bytes over mpi4py."""

from collections.abc import Iterator

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.collectives import speedups

CALLS = {
    "`iallreduce` and its wait, one or eight at a time": ("iallreduce", "iallreduce-8"),
    "`isend` with `irecv`": ("isend-irecv",),
    "the `*_bytes` collectives": ("gather-bytes", "alltoall-bytes", "neighbor-bytes"),
    "blocking `allreduce` with a logical or": ("logical-or",),
    "PyTorch's `all_reduce` with `async_op`": ("torch",),
    "posting 2,000 receives": ("posting",),
}
PLACES = {"node": "one node", "hosts": "two hosts"}
SIZES = {"up to 8 KB": range((8 << 10) + 1), "from 256 KB": range(256 << 10, 1 << 40)}


def worst(rows: list[Result]) -> Iterator[str]:
    """Yield the lowest speedup for each place and range of sizes."""
    for place in PLACES:
        for sizes in SIZES.values():
            found = speedups(row for row in rows if row["place"] == place and row["bytes"] in sizes)
            yield f"{min(found):.2f}" if found else ""


def texts() -> dict[str, str]:
    """Return the table, and what it was measured on."""
    result = read("nonblocking")
    libraries = " and ".join(dict.fromkeys(row["mpi"] for row in result["rows"]))
    heads = ["call", *(f"{place}, {sizes}" for place in PLACES.values() for sizes in SIZES)]
    rows = [
        (title, *worst([row for row in result["rows"] if row["call"] in calls]))
        for title, calls in CALLS.items()
    ]
    return {
        "nonblocking": wrapped(
            "Each figure is the worst speedup over the same work in mpi4py, from 16 bytes to "
            f"32 MB, under {libraries}. Two ranks run on {hardware(result)}; the hosts have "
            "10 Gbit/s. For the `*_bytes` collectives, mpi4py must exchange the lengths too."
        ),
        "nonblocking table": table(heads, rows),
    }
